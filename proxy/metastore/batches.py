"""Reads query results in batches that are limited in bytes.

PostgreSQL can only limit a fetch by row count, and document sizes vary by orders of magnitude. The
query is therefore wrapped so that each document is followed by one empty padding row for every
`_BYTES_PER_ROW` of its size. A limit on rows then also limits bytes, whatever the order of large
and small documents. Typical split documents need no padding.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final, TypeAlias

import asyncpg

from proxy import errors
from proxy.metastore.statements import statement
from proxy.postgres import QueryRunner

# A batch holds at most 4 MB of documents, plus the one that crosses that limit.
BATCH_ROWS: Final = 2000
_BYTES_PER_ROW: Final = 2000

Batches: TypeAlias = AsyncGenerator[list[asyncpg.Record], None]


@dataclass(frozen=True)
class DocumentQuery:
    """A query whose rows consist of a few small columns followed by one large document.

    Attributes:
        sql: A SELECT statement that supplies the input for `columns` and `document`.
        columns: The select list for the small columns.
        document: The non-null column that holds the document. It is returned as `document`.
        custom_plan: Whether the best plan depends on the parameter values.
        expect_single_batch: Whether to try fetching the whole result without a cursor first.
    """

    sql: str
    parameters: Sequence[object]
    columns: str
    document: str
    custom_plan: bool = False
    expect_single_batch: bool = True


async def fetch_batches(database: QueryRunner, query: DocumentQuery) -> Batches:
    """Yield a query's rows in batches, all from one snapshot. Batches may be empty."""
    sql = statement(
        "batches/padded",
        query=query.sql,
        columns=query.columns,
        document=query.document,
        bytes_per_row=str(_BYTES_PER_ROW),
    )
    if query.expect_single_batch:
        # Most results are short and take one round trip. For the others this work is discarded.
        # Passing the limit as a parameter leads PostgreSQL to settle on a cached, generic plan.
        parameters = [*query.parameters, BATCH_ROWS + 1]
        first_batch_sql = statement(
            "batches/first",
            query=sql,
            materialization="MATERIALIZED" if query.custom_plan else "NOT MATERIALIZED",
            limit=f"${len(parameters)}",
        )
        rows = await database.fetch(first_batch_sql, *parameters, custom_plan=query.custom_plan)
        if len(rows) <= BATCH_ROWS:
            yield _without_padding(rows)
            return
        # Free the rows now, because the cursor may have to wait for a connection.
        rows.clear()
    cursor = database.stream(sql, *query.parameters, batch_rows=BATCH_ROWS)
    async with aclosing(_prefetch(cursor)) as batches:
        async for rows in batches:
            yield _without_padding(rows)


async def fetch_all(
    database: QueryRunner, query: DocumentQuery, max_message_size: int
) -> list[asyncpg.Record]:
    """Fetch the rows for a unary response, giving up as soon as they cannot fit in it.

    Raises:
        Internal: The documents alone exceed `max_message_size` bytes.
    """
    result = []
    size = 0
    async with aclosing(fetch_batches(database, query)) as batches:
        async for rows in batches:
            size += sum(len(row["document"]) for row in rows)
            if size > max_message_size:
                raise errors.Internal(
                    f"the response exceeds `grpc.max_message_size` ({max_message_size} bytes)",
                    "request less data, or raise the limit on this node and its clients",
                )
            result.extend(rows)
    return result


def _without_padding(rows: list[asyncpg.Record]) -> list[asyncpg.Record]:
    # The document is the last column. Indexing by position is faster than by name.
    return [row for row in rows if row[-1] is not None]


async def _prefetch(batches: Batches) -> Batches:
    """Yield each batch while the database produces the next one."""
    next_batch = asyncio.ensure_future(anext(batches, None))
    try:
        while (rows := await next_batch) is not None:
            next_batch = asyncio.ensure_future(anext(batches, None))
            # Let the task send its request before the caller starts processing this batch.
            await asyncio.sleep(0)
            yield rows
    finally:
        next_batch.cancel()
        await asyncio.gather(next_batch, return_exceptions=True)
        await batches.aclose()
