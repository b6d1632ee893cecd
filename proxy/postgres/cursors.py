"""Server-side cursors, which let a long result be read in batches from one snapshot."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final, TypeAlias

import asyncpg

from proxy.postgres.connection import Connection
from proxy.postgres.errors import DRIVER_ERRORS
from proxy.postgres.pool import CLEANUP_TIMEOUT_SECONDS
from proxy.postgres.queries import read_query

# Timeout for each batch of a stream. Callers wait indefinitely once a stream has started.
BATCH_TIMEOUT_SECONDS: Final = 60.0

FetchBatch: TypeAlias = Callable[[], Awaitable[list[asyncpg.Record]]]


@asynccontextmanager
async def open_cursor(
    connection: Connection, sql: str, args: Sequence[object], *, batch_rows: int
) -> AsyncIterator[FetchBatch]:
    """Start a query in the connection's transaction, and yield a function that fetches a batch.

    A read can move to another node only before its first message. If a standby is likely to cancel
    the query, the server therefore stores the whole result first and releases its snapshot.
    """
    if await connection.fetchval(read_query(__package__, "server/cancels_queries")):
        await connection.execute(f"DECLARE rows NO SCROLL CURSOR WITH HOLD FOR {sql}", *args)
        try:
            # Chaining keeps a pooler from handing the session to another client.
            await connection.execute("COMMIT AND CHAIN", timeout=BATCH_TIMEOUT_SECONDS)
            # A named statement would keep the columns of the first cursor that it was used for.
            statement = await connection.prepare(
                f"FETCH {batch_rows} FROM rows", name="", timeout=BATCH_TIMEOUT_SECONDS
            )
            yield partial(statement.fetch, timeout=BATCH_TIMEOUT_SECONDS)
        finally:
            await _close_held_cursors(connection)
    else:
        statement = await connection.prepare(sql, name="")
        cursor = await statement.cursor(*args)
        yield partial(cursor.fetch, batch_rows, timeout=BATCH_TIMEOUT_SECONDS)


async def _close_held_cursors(connection: Connection) -> None:
    """Close the cursors or else the connection, because they would outlive the transaction."""
    is_closed = False
    try:
        with suppress(*DRIVER_ERRORS):
            await connection.execute("CLOSE ALL", timeout=CLEANUP_TIMEOUT_SECONDS)
            is_closed = True
    finally:
        if not is_closed:
            with suppress(asyncpg.InterfaceError):
                connection.terminate()
