"""PostgreSQL pairs that are set up by the files of `config/postgres`, as operators do it."""

from __future__ import annotations

import asyncio
import os
import secrets
import shutil
import subprocess
from functools import cache
from pathlib import Path

from proxy.cli.demo.postgres import SUPERUSER
from proxy.cli.demo.processes import HOST, scratch_directory
from tests.support.postgres import SETUP
from tests.support.processes import PostgresPair, PostgresServer

# The superuser's of every `QuickPair`, as it is in the data that they share.
_PASSWORD = secrets.token_urlsafe(18)


class ConfiguredPair(PostgresPair):
    """A pair with the settings, rules and replication of `config/postgres`."""

    def __init__(self) -> None:
        super().__init__()
        self._replication_password = secrets.token_urlsafe(18)

    @property
    def setup(self) -> Path:
        """The copy of `config/postgres` that the servers can read."""
        return self.directory / "setup"

    async def initialize(self) -> None:
        """Create the data of the primary, and make the servers use the files."""
        await super().initialize()
        self.configure()

    def configure(self) -> None:
        """Make the servers use the files."""
        shutil.copytree(SETUP, self.setup)
        self.own(self.setup)
        self.settings["config_file"] = str(self.setup / "postgresql.conf")
        self.settings["hba_file"] = str(self.setup / "pg_hba.conf")

    async def clone(self, standby: PostgresServer) -> None:
        """Copy the primary's data for a standby."""
        replication = {
            "REPLICATION_SLOT": standby.name,
            "REPLICATION_PASSWORD": self._replication_password,
        }
        await self.primary.run(
            "psql",
            "--no-psqlrc",
            "--quiet",
            f"--dbname=host={HOST} port={self.primary.port} user={SUPERUSER} dbname=postgres",
            f"--file={self.setup / 'replication.sql'}",
            PGPASSWORD=self.password,
            **replication,
        )
        await standby.run(
            "/bin/sh",
            self.setup / "replica.sh",
            "true",
            PATH=f"{self.binaries}:{os.environ['PATH']}",
            PGDATA=str(standby.data),
            PRIMARY_HOST=HOST,
            PRIMARY_PORT=str(self.primary.port),
            **replication,
        )


class QuickPair(ConfiguredPair):
    """A pair of a test's own, which starts faster: all such pairs begin with the same data.

    To PostgreSQL they are one cluster, since they have one system identifier: a test that needs two
    clusters makes the other one a `ConfiguredPair`.
    """

    def __init__(self) -> None:
        super().__init__()
        self.password = _PASSWORD

    async def initialize(self) -> None:
        """Copy the data of the first such pair of this process."""
        template = _template()
        if template.exists():
            await _copy(template, self.primary.data)
            self.configure()
        else:
            await super().initialize()
            await _copy(self.primary.data, template)


@cache
def _template() -> Path:
    return scratch_directory() / "data"


async def _copy(source: Path, target: Path) -> None:
    """Copy a data directory with its owner; many times faster than `shutil`."""
    await asyncio.to_thread(subprocess.run, ["cp", "-a", str(source), str(target)], check=True)
