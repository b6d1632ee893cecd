"""Runs the statements of one request on pooled connections."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass

import asyncpg

from proxy.postgres.commits import begin, commit_to_completion
from proxy.postgres.connection import TrackedConnection
from proxy.postgres.cursors import open_cursor
from proxy.postgres.database import Database
from proxy.postgres.errors import DRIVER_ERRORS
from proxy.postgres.pool import CLEANUP_TIMEOUT_SECONDS, FailFast, never
from proxy.routing.freshness import Freshness, is_stale
from proxy.telemetry.calls import current_call


@dataclass(slots=True)
class LagCheck:
    """Lets a read examine the lag of each connection before it runs a statement there.

    Attributes:
        max_lag: A remembered lag above this many seconds is measured again first.
        accept: Called with the connection's freshness. It raises to abort the read.
    """

    max_lag: float | None
    accept: Callable[[Freshness | None], None]


class QueryRunner:
    """Runs statements on a database's pool, on behalf of one request.

    The methods raise `errors.Db` if no connection becomes available in time, and let the driver's
    exceptions propagate if a statement fails.
    """

    def __init__(
        self,
        database: Database,
        *,
        writes: bool = False,
        lists_splits: bool = False,
        fail_fast: FailFast = never,
        lag_check: LagCheck | None = None,
    ) -> None:
        """Create a runner. It holds no connection between statements.

        Args:
            database: Supplies the connections.
            writes: Whether the statements modify data. Writes check their connection first, always
                run in a transaction, and cannot be canceled once they commit.
            lists_splits: Whether the request is a `ListSplits`. Slow searches cannot occupy the
                whole of a pool that also serves writes.
            fail_fast: Returns whether the caller has an alternative to an unavailable server.
            lag_check: Receives the freshness of the data. Requires a read-only database.
        """
        self.database = database
        self._writes = writes
        self._lists_splits = lists_splits
        self._fail_fast = fail_fast
        self._lag_check = lag_check

    def acquire(self) -> AbstractAsyncContextManager[TrackedConnection]:
        """Acquire a pooled connection.

        Sessions are not reset between users, so use `SET LOCAL` and transaction-level locks.
        """
        if self._writes or self.database.uri.is_pooled:
            # A write needs a separate commit, so that canceling its statement is safe. A pooler
            # preserves neither read-only mode nor other settings between transactions.
            return self.transaction()
        if self._lag_check is None:
            return self._acquire()
        return self.database.pool.acquire(
            writes=False, fail_fast=self._fail_fast, check=self._check_lag
        )

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[TrackedConnection]:
        """Acquire a connection in a transaction that commits unless the block raises."""
        async with self._acquire() as connection:
            transaction = await begin(connection, read_only=self.database.read_only)
            await connection.configure_transaction()
            await self._check_lag(connection)
            yield connection
            if self._writes:
                await commit_to_completion(connection, transaction)
                return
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
            if custom_plan:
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
        is_complete = False
        try:
            async with (
                self.database.pool.reserve(self.database.stream_quota),
                self.transaction() as connection,
                open_cursor(connection, sql, args, batch_rows=batch_rows) as fetch_batch,
            ):
                while not is_complete:
                    batch = await fetch_batch()
                    _record_rows(len(batch))
                    is_complete = len(batch) < batch_rows
                    if not is_complete:
                        with connection.waiting_for_caller():
                            yield batch
        except DRIVER_ERRORS:
            # Closing a cursor takes a snapshot, for which a standby may terminate the session.
            if not is_complete:
                raise
        if batch:
            yield batch

    def _acquire(self) -> AbstractAsyncContextManager[TrackedConnection]:
        if self._lists_splits and not self.database.read_only:
            return self._acquire_within(self.database.list_quota)
        return self.database.pool.acquire(writes=self._writes, fail_fast=self._fail_fast)

    async def _check_lag(self, connection: TrackedConnection) -> None:
        check = self._lag_check
        if check is None:
            return
        freshness = connection.freshness
        meter = self.database.meter
        is_remembered = not self.database.uri.is_pooled and meter.missing_split is None
        if not is_remembered or is_stale(freshness, check.max_lag, time.monotonic()):
            freshness = (await meter.read(connection)).freshness
        check.accept(freshness)

    @asynccontextmanager
    async def _acquire_within(self, quota: asyncio.Semaphore) -> AsyncIterator[TrackedConnection]:
        pool = self.database.pool
        async with (
            pool.reserve(quota),
            pool.acquire(writes=self._writes, fail_fast=self._fail_fast) as connection,
        ):
            yield connection


def _record_rows(count: int) -> None:
    if (call := current_call.get()) is not None:
        call.rows += count
