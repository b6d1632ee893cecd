"""The servers and nodes of the demo, with what tests do to them besides: query, freeze, promote."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Literal
from urllib.parse import quote

import asyncpg

from proxy.cli.demo import postgres, processes
from proxy.cli.demo.postgres import SUPERUSER
from proxy.cli.demo.processes import HOST, ProcessError


def quoted(name: str) -> str:
    """Return an SQL identifier that stands for exactly this name."""
    return '"' + name.replace('"', '""') + '"'


class PostgresServer(postgres.PostgresServer):
    """A server that can be queried, frozen and crashed."""

    def uri(
        self, database: str = "postgres", *, user: str = SUPERUSER, password: str | None = None
    ) -> str:
        """Return the URI of a database, by default for the superuser."""
        login = [user, self.pair.password if password is None else password]
        user, password, database = (quote(part, safe="") for part in (*login, database))
        return f"postgresql://{user}:{password}@{HOST}:{self.port}/{database}"

    async def abort(self) -> None:
        """End the server at once, also while it is frozen."""
        await self.stop("immediate")

    async def stop(self, mode: Literal["fast", "immediate"] = "fast") -> None:
        """Shut the server down and wait for its end. Idempotent."""
        self.resume()
        self.send_signal(signal.SIGINT if mode == "fast" else signal.SIGQUIT)
        await self.wait(20)

    async def kill(self) -> None:
        """End the server as a crash does: connections break off, the next start recovers."""
        self._signal(signal.SIGSTOP, signal.SIGKILL)
        await self.stop("immediate")

    def pause(self) -> None:
        """Freeze the server: connections stay open and nothing answers. Only on Linux."""
        self._signal(signal.SIGSTOP, signal.SIGSTOP)

    def resume(self) -> None:
        """Let a frozen server go on."""
        self._signal(signal.SIGCONT, signal.SIGCONT)

    def _signal(self, number: signal.Signals, to_children: signal.Signals) -> None:
        # The server first: while it is frozen it starts no new processes.
        self.send_signal(number)
        with suppress(OSError):
            if number is signal.SIGSTOP and (pid := self.pid) is not None:
                # Until the signal has taken effect, the list of its children changes.
                os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            children = Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text()
            for child in children.split():
                with suppress(ProcessLookupError):
                    os.kill(int(child), to_children)

    @asynccontextmanager
    async def connection(
        self, database: str = "postgres"
    ) -> AsyncIterator[asyncpg.Connection[asyncpg.Record]]:
        """Lend a connection of the superuser."""
        connection = await asyncpg.connect(self.uri(database), ssl=False, timeout=10)
        try:
            yield connection
        finally:
            await connection.close()

    async def execute(self, statements: str, *, database: str = "postgres") -> None:
        """Run statements as the superuser."""
        async with self.connection(database) as connection:
            await connection.execute(statements)

    async def value(self, query: str, *arguments: object, database: str = "postgres") -> Any:
        """Return the first value of a query by the superuser."""
        async with self.connection(database) as connection:
            return await connection.fetchval(query, *arguments)

    async def wait_until(self, condition: str, timeout: float = 30.0) -> None:
        """Wait until a query returns true. `ProcessError` after `timeout` seconds."""
        deadline = time.monotonic() + timeout
        async with self.connection() as connection:
            while not await connection.fetchval(condition):
                if time.monotonic() > deadline:
                    raise ProcessError(f"{self.name}: not true within {timeout:g} s: {condition}")
                await asyncio.sleep(0.005)


class PostgresPair(postgres.PostgresPair):
    """A pair with databases that come and go, and a replication that can be held up."""

    server_class = PostgresServer

    async def start(self) -> None:
        """Start both servers. The password gets a cheap hash, as tests log in very often."""
        await super().start()
        await self.primary.execute(
            "SELECT set_config(name, '1', true) FROM pg_settings WHERE name = 'scram_iterations';"
            f"ALTER ROLE {SUPERUSER} PASSWORD '{self.password}'"
        )

    @property
    def standbys(self) -> list[PostgresServer]:
        """All standbys, in the order they were added."""
        return self.servers[1:]

    def primary_uri(self, database: str = "postgres", **login: Any) -> str:
        """Return the URI of a database on the primary; `login` is a `user` and a `password`."""
        return self.primary.uri(database, **login)

    def standby_uri(self, database: str = "postgres", **login: Any) -> str:
        """Return the URI of a database on the first standby."""
        return self.standby.uri(database, **login)

    async def create_database(self, name: str, *, template: str | None = None) -> None:
        """Create a database on the primary; `wait_caught_up` makes it visible on the standbys."""
        source = quoted(template or "template1")
        await self.primary.execute(
            f"CREATE DATABASE {quoted(name)} TEMPLATE {source} STRATEGY FILE_COPY"
        )

    async def drop_database(self, name: str) -> None:
        """Drop a database if it exists, and end the connections to it on all servers."""
        await self.primary.execute(f"DROP DATABASE IF EXISTS {quoted(name)} WITH (FORCE)")

    async def wait_caught_up(self, timeout: float = 30.0) -> None:
        """Wait until the standbys show everything that is committed on the primary now."""
        target = await self.primary.value("SELECT pg_current_wal_lsn()::text")
        for standby in self.standbys:
            await standby.wait_until(f"SELECT pg_last_wal_replay_lsn() >= '{target}'", timeout)

    async def pause_replay(self) -> None:
        """Make the standby keep its present state while the primary goes on."""
        await self.standby.execute("SELECT pg_wal_replay_pause()")
        await self.standby.wait_until("SELECT pg_get_wal_replay_pause_state() = 'paused'")

    async def resume_replay(self) -> None:
        """Let the standby follow again."""
        await self.standby.execute("SELECT pg_wal_replay_resume()")

    async def promote(self) -> None:
        """Make the standby a primary of its own, and wait until it takes writes."""
        await self.standby.execute("SELECT pg_promote()")


class NodeProcess(processes.NodeProcess):
    """A node that can be frozen, and ended in order."""

    host = HOST

    async def wait_ready(self, timeout: float = 30.0) -> None:
        """Wait until the node is ready. `ProcessError` when it ends, or after `timeout` seconds."""
        await self.wait_status(200, timeout)

    def freeze(self) -> None:
        """Stop the process for now: connections stay open and nothing answers."""
        self.send_signal(signal.SIGSTOP)

    def thaw(self) -> None:
        """Let a frozen process go on."""
        self.send_signal(signal.SIGCONT)

    async def terminate(self, timeout: float = 40.0) -> int:
        """Let the node drain and end; return its exit status."""
        self.send_signal(signal.SIGTERM)
        self.thaw()
        return await self.wait(timeout)
