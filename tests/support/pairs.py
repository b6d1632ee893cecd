"""PostgreSQL pairs configured from the files that we ship in `config/postgres`."""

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
from tests.support.postgres import POSTGRES_CONFIG_DIRECTORY
from tests.support.processes import PostgresPair, PostgresServer

# The superuser password is stored in the template data directory, so all copies share it.
_PASSWORD = secrets.token_urlsafe(18)


class ConfiguredPair(PostgresPair):
    """A pair that uses the shipped settings, authentication rules and replication scripts."""

    def __init__(self) -> None:
        super().__init__()
        self._replication_password = secrets.token_urlsafe(18)

    @property
    def setup(self) -> Path:
        """The copy of `config/postgres` that the servers can read."""
        return self.directory / "setup"

    async def initialize(self) -> None:
        """Create the primary's data directory and apply the configuration."""
        await super().initialize()
        self.configure()

    def configure(self) -> None:
        """Point the servers at a copy of the shipped configuration files."""
        shutil.copytree(POSTGRES_CONFIG_DIRECTORY, self.setup)
        self.chown(self.setup)
        self.settings["config_file"] = str(self.setup / "postgresql.conf")
        self.settings["hba_file"] = str(self.setup / "pg_hba.conf")

    async def clone(self, standby: PostgresServer) -> None:
        """Create a replication slot and take a base backup for the standby."""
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


class TemplatePair(ConfiguredPair):
    """A pair that starts quickly by copying a template instead of running initdb.

    All such pairs have the same system identifier. A test that needs two distinct PostgreSQL
    clusters must use a `ConfiguredPair` for one of them.
    """

    def __init__(self) -> None:
        super().__init__()
        self.password = _PASSWORD

    async def initialize(self) -> None:
        """Copy the template data directory, or create it on first use."""
        template = _template_directory()
        if template.exists():
            await _copy_data_directory(template, self.primary.data)
            self.configure()
        else:
            await super().initialize()
            await _copy_data_directory(self.primary.data, template)


@cache
def _template_directory() -> Path:
    return scratch_directory() / "data"


async def _copy_data_directory(source: Path, target: Path) -> None:
    """Copy a directory, preserving ownership. `cp` is many times faster than `shutil`."""
    await asyncio.to_thread(subprocess.run, ["cp", "-a", str(source), str(target)], check=True)
