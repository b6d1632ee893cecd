"""Extends the demo's server and node processes with queries and fault injection."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, Final, Literal, TypedDict, Unpack
from urllib.parse import quote

import aiohttp
import asyncpg
import psutil

from proxy.cli.demo import postgres, processes
from proxy.cli.demo.postgres import SUPERUSER
from proxy.cli.demo.processes import HOST, ProcessError, child_environment
from proxy.problems import ProblemCode
from tests.support.fork_server import ForkServer
from tests.support.waiting import until

# A node can be ready with these problems, because it forwards reads or serves them from SQL.
STARTUP_PROBLEMS: Final = frozenset({ProblemCode.STARTING, ProblemCode.CACHE_LOADING})


def quote_identifier(name: str) -> str:
    """Quote a name as an SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


class Login(TypedDict, total=False):
    """The user of a URI, if it is not the superuser."""

    user: str
    password: str | None


class PostgresServer(postgres.PostgresServer):
    """A server that can be queried, frozen and crashed."""

    def uri(
        self, database: str = "postgres", *, user: str = SUPERUSER, password: str | None = None
    ) -> str:
        """Return the URI of a database, by default for the superuser."""
        if password is None:
            password = self.pair.password
        user = quote(user, safe="")
        password = quote(password, safe="")
        database = quote(database, safe="")
        return f"postgresql://{user}:{password}@{HOST}:{self.port}/{database}"

    async def abort(self) -> None:
        """Shut the server down immediately, even if it is frozen."""
        await self.stop("immediate")

    async def stop(self, mode: Literal["fast", "immediate"] = "fast") -> None:
        """Shut the server down and wait for it to exit. Does nothing if it is not running."""
        self.resume()
        self.send_signal(signal.SIGINT if mode == "fast" else signal.SIGQUIT)
        await self.wait(20)

    async def kill(self) -> None:
        """Simulate a crash: connections are dropped, and the next start runs recovery."""
        self._signal(signal.SIGSTOP, signal.SIGKILL)
        await self.stop("immediate")

    def pause(self) -> None:
        """Freeze the server, leaving its connections open but unresponsive."""
        self._signal(signal.SIGSTOP, signal.SIGSTOP)

    def resume(self) -> None:
        """Resume a frozen server."""
        self._signal(signal.SIGCONT, signal.SIGCONT)

    def _signal(self, postmaster_signal: signal.Signals, child_signal: signal.Signals) -> None:
        if (pid := self.pid) is None:
            return
        # Signal the postmaster first, so that it cannot fork new backends.
        self.send_signal(postmaster_signal)
        with suppress(psutil.NoSuchProcess):
            postmaster = psutil.Process(pid)
            if postmaster_signal is signal.SIGSTOP:
                # The list of children is stable only after the postmaster has stopped.
                while postmaster.status() not in (psutil.STATUS_STOPPED, psutil.STATUS_ZOMBIE):
                    time.sleep(0.001)
            for child in postmaster.children():
                with suppress(psutil.NoSuchProcess):
                    child.send_signal(child_signal)

    @asynccontextmanager
    async def connection(
        self, database: str = "postgres"
    ) -> AsyncIterator[asyncpg.Connection[asyncpg.Record]]:
        """Yield a superuser connection."""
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
        """Run a query as the superuser and return the first column of its first row."""
        async with self.connection(database) as connection:
            return await connection.fetchval(query, *arguments)

    async def wait_until(self, condition: str, timeout: float = 30.0) -> None:
        """Poll a query until it returns true.

        Raises:
            ProcessError: The query is still false after `timeout` seconds.
        """
        deadline = time.monotonic() + timeout
        async with self.connection() as connection:
            while not await connection.fetchval(condition):
                if time.monotonic() > deadline:
                    raise ProcessError(f"{self.name}: timed out after {timeout:g} s: {condition}")
                await asyncio.sleep(0.005)


class PostgresPair(postgres.ServerPair[PostgresServer]):
    """A primary and its standbys, with helpers to manage databases and control WAL replay."""

    server_class = PostgresServer

    async def start(self) -> None:
        """Start both servers, with a cheap password hash because tests connect very often."""
        await super().start()
        await self.primary.execute(
            "SELECT set_config(name, '1', true) FROM pg_settings WHERE name = 'scram_iterations';"
            f"ALTER ROLE {SUPERUSER} PASSWORD '{self.password}'"
        )

    @property
    def standbys(self) -> list[PostgresServer]:
        """All standbys, in the order they were added."""
        return self.servers[1:]

    def primary_uri(self, database: str = "postgres", **login: Unpack[Login]) -> str:
        """Return a database's URI on the primary. `login` may set `user` and `password`."""
        return self.primary.uri(database, **login)

    def standby_uri(self, database: str = "postgres", **login: Unpack[Login]) -> str:
        """Return the URI of a database on the first standby."""
        return self.standby.uri(database, **login)

    async def create_database(self, name: str, *, template: str | None = None) -> None:
        """Create a database on the primary. Await `wait_caught_up` before using a standby."""
        source = quote_identifier(template or "template1")
        await self.primary.execute(
            f"CREATE DATABASE {quote_identifier(name)} TEMPLATE {source} STRATEGY FILE_COPY"
        )

    async def drop_database(self, name: str) -> None:
        """Drop a database if it exists, terminating its sessions on all servers."""
        await self.primary.execute(f"DROP DATABASE IF EXISTS {quote_identifier(name)} WITH (FORCE)")

    async def add_cascading_standby(self) -> PostgresServer:
        """Create and start a standby that streams from the first standby."""
        standby = await self.add_standby()
        await self.cascade(standby)
        return standby

    async def cascade(self, standby: PostgresServer) -> None:
        """Move a standby, and its replication slot, from the primary to the first standby."""
        await self.standby.execute(
            f"SELECT pg_create_physical_replication_slot('{standby.name}', true)"
        )
        await self.wait_caught_up()
        sender = await standby.value("SHOW primary_conninfo")
        sender = sender.replace(f"port={self.primary.port}", f"port={self.standby.port}")
        await standby.execute(f"ALTER SYSTEM SET primary_conninfo = $${sender}$$")
        await standby.execute("SELECT pg_reload_conf()")
        await self.standby.wait_until("SELECT count(*) > 0 FROM pg_stat_replication")
        await self.primary.wait_until(
            f"SELECT NOT active FROM pg_replication_slots WHERE slot_name = '{standby.name}'"
        )
        await self.primary.execute(f"SELECT pg_drop_replication_slot('{standby.name}')")

    @asynccontextmanager
    async def frozen_wal_senders(self) -> AsyncIterator[None]:
        """Stop sending WAL during the block, without the standbys noticing."""
        pids = await self.primary.value("SELECT array_agg(pid) FROM pg_stat_replication") or []
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            for pid in pids:
                # The block may have killed the server.
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGCONT)

    async def wait_caught_up(self, timeout: float = 30.0) -> None:
        """Wait until every standby has replayed up to the primary's current WAL position."""
        target = await self.primary.value("SELECT pg_current_wal_lsn()::text")
        for standby in self.standbys:
            await standby.wait_until(f"SELECT pg_last_wal_replay_lsn() >= '{target}'", timeout)

    async def pause_replay(self) -> None:
        """Pause WAL replay on the first standby."""
        await self.standby.execute("SELECT pg_wal_replay_pause()")
        await self.standby.wait_until("SELECT pg_get_wal_replay_pause_state() = 'paused'")

    async def resume_replay(self) -> None:
        """Resume WAL replay on the first standby."""
        await self.standby.execute("SELECT pg_wal_replay_resume()")

    async def promote(self) -> None:
        """Promote the first standby and wait until it accepts writes."""
        await self.standby.execute("SELECT pg_promote()")


class NodeProcess(processes.NodeProcess):
    """A node process that can be frozen or shut down gracefully.

    Attributes:
        fork_server: Starts the node faster. `tests/conftest.py` sets it for all nodes. Set it to
            None on a node whose startup time or memory is measured, because a fork uses less, or
            that must inherit more than its environment from the test process.
    """

    host = HOST
    fork_server: ForkServer | None = None

    @property
    def variables(self) -> dict[str, str]:
        """The node's environment variables."""
        return self._variables

    def start(self) -> None:
        """Start the process without waiting for it to become ready."""
        if self.fork_server is None:
            super().start()
        elif self.pid is None:
            arguments = ["run", "--service", self.role.value]
            environment = child_environment(self._variables)
            self._process = self.fork_server.start(arguments, environment, self.log_path)

    async def wait_ready(self, timeout: float = 30.0) -> None:
        """Wait until the node passes its readiness check.

        Raises:
            ProcessError: The node exited, or is not ready after `timeout` seconds.
        """
        await self.wait_status(200, timeout)

    async def wait_started(self) -> None:
        """Wait until the node is ready, and has opened its database and its cache or failed to."""

        async def has_started() -> bool:
            async with aiohttp.request("GET", f"{self.rest_url}/health/readyz?verbose") as response:
                problems = (await response.json())["problems"]
            return STARTUP_PROBLEMS.isdisjoint(problem["code"] for problem in problems)

        await self.wait_ready()
        await until(has_started, self.log_tail)

    def count_in_log(self, text: str) -> int:
        """Return how often the node has logged a text, across restarts."""
        return self.log_path.read_text(errors="replace").count(text)

    def freeze(self) -> None:
        """Suspend the process, leaving its connections open but unresponsive."""
        self.send_signal(signal.SIGSTOP)

    def thaw(self) -> None:
        """Resume a frozen process."""
        self.send_signal(signal.SIGCONT)

    async def terminate(self, timeout: float = 40.0) -> int:
        """Shut the node down gracefully and return its exit status."""
        self.send_signal(signal.SIGTERM)
        self.thaw()
        return await self.wait(timeout)
