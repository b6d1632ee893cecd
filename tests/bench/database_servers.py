"""A primary database and a streaming standby with TLS, and a meter for the load of each."""

from __future__ import annotations

import re
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import trustme

from proxy.cli.demo.processes import HOST, scratch_directory
from tests.bench.environment import POSTGRES_SETTINGS
from tests.bench.load_curves import Load
from tests.bench.measurement import tree_cpu_seconds
from tests.support.optional import present
from tests.support.processes import PostgresPair, PostgresServer

OWNER: Final = "quickwit"
# These have the owner's privileges. Their names only tell their logins apart.
REPLICA_USER: Final = "replica"
HEARTBEAT_USER: Final = "heartbeat"

_LOGIN: Final = re.compile(r"connection authorized: user=(\w+)")
_SCANNED_ROWS: Final = "SELECT sum(tup_returned)::bigint FROM pg_stat_database"


@asynccontextmanager
async def running_servers(binaries: Path) -> AsyncIterator[PostgresPair]:
    """Start both servers. Logins have their usual cost, with RSA 2048 and SCRAM's defaults."""
    directory = scratch_directory()
    authority = trustme.CA(key_type=trustme.KeyType.RSA)
    certificate = authority.issue_cert(HOST, key_type=trustme.KeyType.RSA)
    server_file = directory / "server.pem"
    certificate.private_key_and_cert_chain_pem.write_to_path(server_file)
    server_file.chmod(0o600)

    pair = PostgresPair(binaries)
    pair.chown(directory)
    pair.settings |= POSTGRES_SETTINGS | {
        "hot_standby_feedback": "on",
        "log_connections": "on",
        "ssl": "on",
        "ssl_cert_file": str(server_file),
        "ssl_key_file": str(server_file),
        # Asynchronous commits would reach the standby in batches.
        "synchronous_commit": "on",
    }
    async with pair:
        authority.cert_pem.write_to_path(pair.directory / "ca.pem")
        password = f"PASSWORD '{pair.password}'"
        await pair.primary.execute(f"CREATE USER {OWNER} {password}")
        for user in (REPLICA_USER, HEARTBEAT_USER):
            await pair.primary.execute(f"CREATE USER {user} {password} IN ROLE {OWNER}")
        yield pair


def tls_uri(user: str, servers: Sequence[PostgresServer], database: str) -> str:
    """Return a URI that lists some of the `running_servers`, and verifies their certificate."""
    pair = servers[0].pair
    hosts = ",".join(f"{HOST}:{server.port}" for server in servers)
    options = f"sslmode=verify-full&sslrootcert={pair.directory / 'ca.pem'}"
    return f"postgresql://{user}:{pair.password}@{hosts}/{database}?{options}"


class LoadMeter:
    """Measures a server, including background processes and sessions that exit."""

    def __init__(self, server: PostgresServer, scanned_rows: int) -> None:
        self._server = server
        self._scanned_rows = scanned_rows
        self._log_size = server.log_path.stat().st_size
        self._cpu_seconds = tree_cpu_seconds(present(server.pid))
        self._started_at = time.monotonic()

    @classmethod
    async def start(cls, server: PostgresServer) -> LoadMeter:
        """Begin to measure, without counting the meter's own session."""
        return cls(server, await server.value(_SCANNED_ROWS))

    async def read(self) -> Load:
        """Return the average load since the start."""
        cpu_seconds = tree_cpu_seconds(present(self._server.pid)) - self._cpu_seconds
        seconds = time.monotonic() - self._started_at
        users = _LOGIN.findall(self._server.log_path.read_bytes()[self._log_size :].decode())
        scanned_rows = await self._server.value(_SCANNED_ROWS) - self._scanned_rows
        return Load(
            cpu_percent=round(100 * cpu_seconds / seconds, 2),
            logins_per_minute=round(60 * len(users) / seconds, 1),
            replica_logins_per_minute=round(60 * users.count(REPLICA_USER) / seconds, 1),
            scanned_rows_per_minute=round(60 * scanned_rows / seconds),
        )
