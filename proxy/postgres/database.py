"""The interface through which the rest of the node runs SQL."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Final

import asyncpg

from proxy.config import PoolSettings, PostgresUri
from proxy.postgres.connection import TrackedConnection
from proxy.postgres.connector import Connector
from proxy.postgres.cursors import open_cursor
from proxy.postgres.errors import DRIVER_ERRORS, explain
from proxy.postgres.lag import LagMeter
from proxy.postgres.parameters import APPLICATION_NAME
from proxy.postgres.pool import CLEANUP_TIMEOUT_SECONDS, ConnectionPool, FailFast, PoolStats, never
from proxy.redaction import redact
from proxy.routing.freshness import Freshness, is_stale
from proxy.telemetry.calls import current_call

# Streams and writes each leave this many connections free for short reads.
RESERVED_CONNECTIONS: Final = 2


@dataclass(slots=True)
class LagCheck:
    """Lets a read examine the lag of each connection before it runs a statement there.

    Attributes:
        max_lag: A remembered lag above this many seconds is measured again first.
        accept: Called with the connection's freshness. It raises to abort the read.
    """

    max_lag: float | None
    accept: Callable[[Freshness | None], None]


class Database:
    """Runs statements on pooled connections to one PostgreSQL database.

    The query methods raise `errors.Db` if no connection becomes available in time, and let the
    driver's exceptions propagate if a statement fails.

    Attributes:
        uri: The database's address and credentials.
        settings: Pool size and timeouts.
        read_only: Whether sessions reject writes.
        needs_primary: Whether standbys are rejected. Otherwise, a standby is preferred if the URI
            has several hosts.
        meter: Measures the lag of its connections.
        pool: Holds the connections that serve requests.
    """

    def __init__(
        self,
        uri: PostgresUri,
        settings: PoolSettings,
        *,
        read_only: bool,
        needs_primary: bool = False,
        meter: LagMeter | None = None,
    ) -> None:
        self.uri = uri
        self.settings = settings
        self.read_only = read_only
        self.needs_primary = needs_primary
        self.meter = meter or LagMeter(max_lag=None)
        self.connector = Connector(
            uri, read_only=read_only, needs_primary=needs_primary, timeout=settings.acquire_timeout
        )
        # Behind a pooler, every transaction can reach another server, and is measured by itself.
        has_fixed_servers = read_only and not uri.is_pooled
        self.pool = ConnectionPool(self.connector, settings, meter if has_fixed_servers else None)
        quota = max(1, settings.max_connections - RESERVED_CONNECTIONS)
        self._stream_quota = asyncio.Semaphore(quota)
        self._write_quota = asyncio.Semaphore(quota)
        # PgBouncer does not preserve the setting that makes a whole session read-only.
        self._needs_read_only_transactions = uri.is_pooled and read_only
        self._writes = False
        self._fail_fast: FailFast = never
        self._lag_check: LagCheck | None = None

    def with_options(
        self,
        *,
        writes: bool = False,
        fail_fast: FailFast = never,
        lag_check: LagCheck | None = None,
    ) -> Database:
        """Return a view of this database that shares its pool.

        Args:
            writes: Whether the statements modify data. Writes check their connection first, and
                cannot occupy the whole pool while they wait for locks or a synchronous standby.
            fail_fast: Returns whether the caller has an alternative to an unavailable server.
            lag_check: Receives the freshness of the data. Requires a read-only database.
        """
        # This runs for every request, and `copy.copy` is several times slower.
        view = object.__new__(type(self))
        view.__dict__ = self.__dict__.copy()
        view._writes = writes
        view._fail_fast = fail_fast
        view._lag_check = lag_check
        return view

    async def open(self) -> None:
        """Open the pool, unless it is already open.

        Raises:
            Connection: The database is unreachable or rejected the login.
        """
        await self.pool.open()

    async def close(self, timeout: float = 5.0) -> None:
        """Close the pool, waiting up to `timeout` seconds for running statements. Idempotent."""
        await self.pool.close(timeout)

    @property
    def is_recovering(self) -> bool:
        """Whether requests are piling up because of an outage that is ongoing or just ended."""
        return self.pool.is_recovering

    def stats(self) -> PoolStats:
        """Return the current pool usage."""
        return self.pool.stats()

    def explain(self, error: BaseException) -> str:
        """Return a driver error's message, followed by the fix if one is known."""
        return redact(explain(error, self.uri.user, read_only=self.read_only))

    async def connect(
        self, application_name: str = APPLICATION_NAME, *, command_timeout: float | None = None
    ) -> TrackedConnection:
        """Open a connection outside the pool, which need not be open. The caller must close it.

        Args:
            application_name: The session's name in `pg_stat_activity`.
            command_timeout: Default client-side timeout for statements, in seconds.

        Raises:
            Connection: The database is unreachable or rejected the login.
        """
        with self.connector.translate_errors():
            return await self.connector.connect(application_name, command_timeout=command_timeout)

    def acquire(self) -> AbstractAsyncContextManager[TrackedConnection]:
        """Acquire a pooled connection.

        Sessions are not reset between users, so use `SET LOCAL` and transaction-level locks.
        """
        if self._needs_read_only_transactions:
            return self.transaction()
        if self._lag_check is None:
            return self._acquire()
        return self.pool.acquire(writes=False, fail_fast=self._fail_fast, check=self._check_lag)

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[TrackedConnection]:
        """Acquire a connection in a transaction that commits unless the block raises."""
        async with self._acquire() as connection:
            transaction = connection.transaction(
                isolation="read_committed", readonly=self._needs_read_only_transactions
            )
            # `async with` would roll back without a timeout. Leave that to the pool's release,
            # which does so silently only for transactions that were entered as a context.
            await transaction.__aenter__()
            await self._check_lag(connection)
            yield connection
            try:
                await transaction.__aexit__(None, None, None)
            except asyncio.CancelledError:
                # The commit may not have been sent, and asyncpg would log the open transaction.
                with suppress(*DRIVER_ERRORS):
                    await connection.execute("ROLLBACK", timeout=CLEANUP_TIMEOUT_SECONDS)
                raise

    async def fetch(
        self, sql: str, *args: object, custom_plan: bool = False
    ) -> list[asyncpg.Record]:
        """Run a query and return all rows.

        Args:
            custom_plan: Plan for these parameter values, instead of letting PostgreSQL switch to a
                generic plan. This costs an extra round trip and about 0.1 ms.
        """
        async with self.acquire() as connection:
            if custom_plan and not self.uri.is_pooled:
                # The server does not cache plans for the unnamed statement.
                statement = await connection.prepare(sql, name="")
                rows = await statement.fetch(*args)
            else:
                rows = await connection.fetch(sql, *args)
        _record_rows(len(rows))
        return rows

    async def fetchrow(self, sql: str, *args: object) -> asyncpg.Record | None:
        """Run a query and return its first row."""
        async with self.acquire() as connection:
            return await connection.fetchrow(sql, *args)

    async def fetchval(self, sql: str, *args: object) -> object:
        """Run a query and return the first column of its first row."""
        async with self.acquire() as connection:
            return await connection.fetchval(sql, *args)

    async def execute(self, sql: str, *args: object) -> str:
        """Run a statement and return its command tag, such as `DELETE 3`."""
        async with self.acquire() as connection:
            return await connection.execute(sql, *args)

    async def stream(
        self, sql: str, *args: object, batch_rows: int
    ) -> AsyncGenerator[list[asyncpg.Record], None]:
        """Yield a query's rows in batches, all from one snapshot.

        The connection is released before a final partial batch is yielded, or by `aclose()`.

        Raises:
            TimeoutError: The database stopped responding.
        """
        async with (
            self.pool.reserve(self._stream_quota),
            self.transaction() as connection,
            open_cursor(
                connection, sql, args, batch_rows=batch_rows, is_pooled=self.uri.is_pooled
            ) as fetch_batch,
        ):
            while True:
                batch = await fetch_batch()
                _record_rows(len(batch))
                if len(batch) < batch_rows:
                    break
                yield batch
        if batch:
            yield batch

    def _acquire(self) -> AbstractAsyncContextManager[TrackedConnection]:
        if self._writes:
            return self._acquire_for_write()
        return self.pool.acquire(writes=False, fail_fast=self._fail_fast)

    async def _check_lag(self, connection: TrackedConnection) -> None:
        check = self._lag_check
        if check is None:
            return
        freshness = connection.freshness
        if self.uri.is_pooled or is_stale(freshness, check.max_lag, time.monotonic()):
            freshness = (await self.meter.read(connection)).freshness
        check.accept(freshness)

    @asynccontextmanager
    async def _acquire_for_write(self) -> AsyncIterator[TrackedConnection]:
        async with (
            self.pool.reserve(self._write_quota),
            self.pool.acquire(writes=True, fail_fast=self._fail_fast) as connection,
        ):
            yield connection


def _record_rows(count: int) -> None:
    if (call := current_call.get()) is not None:
        call.rows += count
