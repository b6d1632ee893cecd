"""The statements that `reopen-shards` sends to PostgreSQL."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager
from typing import Final

from proxy.cli.reopen.cluster import Queue
from proxy.metastore.index_metadata import LockedIndex
from proxy.metastore.ingest_queues import INGEST_SOURCE_ID, ShardKey
from proxy.postgres import Database, read_query
from proxy.postgres.commits import begin, commit
from proxy.postgres.connection import TrackedConnection
from proxy.postgres.connector import close_quietly
from proxy.postgres.schema import translate_schema_errors

APPLICATION_NAME: Final = "metastore-proxy-reopen-shards"


async def read_shards(database: Database) -> tuple[dict[ShardKey, str], set[str]]:
    """Return the position of every shard, and the indexers that hold the unfinished ones."""
    async with _transaction(database) as connection:
        rows = await connection.fetch(read_query(__package__, "shards"), INGEST_SOURCE_ID)
    positions = {ShardKey(row["index_uid"], row["shard_id"]): row["position"] for row in rows}
    return positions, {row["leader_id"] for row in rows if not row["is_finished"]}


async def find_indexable(database: Database, index_uids: Collection[str]) -> set[str]:
    """Return those of some indexes that exist, and have the source of the ingest API."""
    async with _transaction(database) as connection:
        rows = await connection.fetch(read_query(__package__, "indexes"), list(index_uids))
    return {
        row["index_uid"]
        for row in rows
        if INGEST_SOURCE_ID in LockedIndex.from_row(row["index_uid"], row).sources
    }


async def reopen(database: Database, queues: Sequence[Queue]) -> None:
    """Make each queue's row start where the queue does, in one transaction."""
    async with _transaction(database) as connection:
        await connection.execute(
            read_query(__package__, "reopen"),
            INGEST_SOURCE_ID,
            [queue.index_uid for queue in queues],
            [queue.shard_id for queue in queues],
            [queue.leader_id for queue in queues],
            [queue.follower_id for queue in queues],
            [queue.truncated for queue in queues],
        )


@asynccontextmanager
async def _transaction(database: Database) -> AsyncIterator[TrackedConnection]:
    connection = await database.connect(APPLICATION_NAME)
    try:
        with translate_schema_errors("the command failed, and can be rerun", database):
            transaction = await begin(connection)
            yield connection
            await commit(connection, transaction)
    finally:
        await close_quietly(connection)
