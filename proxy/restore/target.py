"""The statements that a restore sends to PostgreSQL."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from typing import Final

import msgspec

from proxy.cache.records import IDENTITY_KEY, RESTORE_KEY
from proxy.metastore import documents
from proxy.postgres import read_query
from proxy.postgres.connection import Connection
from proxy.postgres.schema import known_migrations, schema_query
from proxy.restore.backup_file import SavedIndex, SavedSplit
from proxy.restore.split_merge import NO_TIMESTAMP, PUBLISHED, TargetSplit

CURSOR_ROWS: Final = 2000
_POSTGRES_EPOCH: Final = datetime(2000, 1, 1, tzinfo=UTC)
_SPLIT_COLUMNS: Final = (
    "index_uid",
    "split_id",
    "split_state",
    "split_metadata_json",
    "delete_opstamp",
    "time_range_start",
    "time_range_end",
    "tags",
    "node_id",
    "update_timestamp",
    "create_timestamp",
    "publish_timestamp",
    "maturity_timestamp",
)


class TargetIndex(msgspec.Struct, frozen=True):
    """A row of the target's `indexes` table."""

    index_uid: str
    index_metadata_json: str


class IndexName(msgspec.Struct, frozen=True):
    """Identifies an index in the target, and when it was created."""

    index_uid: str
    index_id: str
    created_at: int


class IndexData(msgspec.Struct, frozen=True):
    """What would be lost by deleting an index."""

    has_splits: bool
    has_unindexed_shards: bool
    has_metrics_splits: bool


class DeleteTaskClashes(msgspec.Struct, frozen=True):
    """The opstamps of the delete tasks on which the file and the target disagree.

    Attributes:
        reused: The file's tasks whose opstamp the target has given to another task.
        newer: The index's tasks that only the target has.
    """

    reused: list[int]
    newer: list[int]


def to_postgres_time(moment: datetime) -> int:
    """Convert a time to PostgreSQL's binary format: microseconds since 2000."""
    return (moment - _POSTGRES_EPOCH) // timedelta(microseconds=1)


class Target:
    """The database to restore into. Timestamps are in binary format. Driver errors propagate."""

    def __init__(self, connection: Connection, *, is_pooled: bool) -> None:
        self._connection = connection
        self._is_pooled = is_pooled

    async def prepare(self) -> None:
        """Disable the role's timeouts, and pass timestamps through, which is exact and fast."""
        if not self._is_pooled:
            await self._connection.execute(schema_query("disable_timeouts"), False)
        await self._connection.set_type_codec(
            "timestamp",
            schema="pg_catalog",
            format="tuple",
            encoder=lambda microseconds: (microseconds,),
            decoder=lambda value: value[0],
        )

    @asynccontextmanager
    async def transaction(self, *, writes: bool) -> AsyncIterator[None]:
        """Run a transaction. One that only reads has a single snapshot."""
        async with self._connection.transaction(
            isolation="read_committed" if writes else "repeatable_read", readonly=not writes
        ):
            if self._is_pooled:
                await self._connection.execute(schema_query("disable_timeouts"), True)
            yield

    # The whole database

    async def rehearse(self, *, creates_schema: bool) -> None:
        """Try every kind of write and roll it back, without locking any of Quickwit's rows."""
        execute = self._connection.execute
        # No real index has this ID.
        index = SavedIndex(":rehearsal", ":rehearsal", 0, None)
        await execute("BEGIN")
        if creates_schema:
            await execute(schema_query("create_table"))
            for migration in known_migrations(deferred=False):
                await execute(migration.sql)
        await execute(_sql("check_sequence"))
        await execute("DELETE FROM delete_tasks WHERE false")
        await self.put_templates([])
        await self.create_index(index, "{}", 0, replaced=":replaced")
        await self.delete_splits([])
        await self.add_splits(index.index_uid, [])
        await self.add_delete_tasks([])
        await self.put_shards([])
        await self.announce_restore()
        await execute("ROLLBACK")

    async def has_tables(self) -> bool:
        """Return whether either of Quickwit's main tables exists."""
        sql = "SELECT coalesce(to_regclass('indexes'), to_regclass('splits')) IS NOT NULL"
        return bool(await self._connection.fetchval(sql))

    async def is_usual_owner(self) -> bool:
        """Return whether the role owns the database, and is not a superuser."""
        return bool(await self._connection.fetchval(_sql("is_usual_owner")))

    async def index_names(self) -> list[IndexName]:
        """List all indexes, ordered by ID."""
        return [IndexName(**row) for row in await self._connection.fetch(_sql("list_indexes"))]

    async def identity(self) -> str | None:
        """Return the cluster identity, if there is one."""
        sql = "SELECT value FROM kv WHERE key = $1"
        value: str | None = await self._connection.fetchval(sql, IDENTITY_KEY)
        return value

    async def set_identity(self, identity: str) -> None:
        """Store the cluster identity."""
        await self._connection.execute(_sql("put_value"), IDENTITY_KEY, identity)

    async def templates(self) -> dict[str, str]:
        """Return the JSON of every index template by ID."""
        sql = "SELECT template_id, index_template_json FROM index_templates"
        return {row[0]: row[1] for row in await self._connection.fetch(sql)}

    async def put_templates(self, rows: Iterable[msgspec.Raw]) -> None:
        """Add or replace index templates."""
        await self._connection.execute(_sql("put_templates"), _json_array(rows))

    async def advance_opstamps(self, opstamp: int) -> None:
        """Make sure that later delete tasks get a higher opstamp."""
        if opstamp == 0:
            return
        # The lock keeps a concurrent delete task from taking a value that is then handed out again.
        await self._connection.execute("LOCK delete_tasks IN SHARE ROW EXCLUSIVE MODE")
        await self._connection.execute(_sql("advance_opstamps"), opstamp)

    async def announce_restore(self) -> None:
        """Make caches reconcile when this transaction commits."""
        value = datetime.now(UTC).isoformat()
        await self._connection.execute(_sql("put_value"), RESTORE_KEY, value)

    async def analyze(self) -> None:
        """Update the planner's statistics. The server skips the tables of other owners."""
        await self._connection.execute("ANALYZE indexes, splits, shards")

    # One index

    async def find_index(self, index_id: str, *, lock: bool) -> TargetIndex | None:
        """Look up an index by ID. The lock blocks staging, publishing and metadata changes."""
        row = await self._connection.fetchrow(_sql("find_index", lock=lock), index_id)
        return None if row is None else TargetIndex(**row)

    async def index_data(self, index_uid: str) -> IndexData:
        """Check whether an index has any data."""
        (row,) = await self._connection.fetch(_sql("index_data"), index_uid)
        return IndexData(**row)

    async def create_index(
        self, index: SavedIndex, metadata: str, created_at: int, replaced: str | None
    ) -> None:
        """Create an index.

        Args:
            created_at: Its creation time in Unix seconds.
            replaced: The UID of an index with the same ID. It is deleted, and its splits are moved.
        """
        execute = self._connection.execute
        if replaced is not None:
            # No index ID has a colon, so this cannot collide with one.
            sql = "UPDATE indexes SET index_id = right(index_uid, 255) WHERE index_uid = $1"
            await execute(sql, replaced)
        await execute(_sql("create_index"), index.index_uid, index.index_id, metadata, created_at)
        if replaced is not None:
            sql = "UPDATE splits SET index_uid = $1 WHERE index_uid = $2"
            await execute(sql, index.index_uid, replaced)
            await execute("DELETE FROM indexes WHERE index_uid = $1", replaced)

    async def set_metadata(self, index_uid: str, text: str) -> None:
        """Store the metadata of an index."""
        await self._connection.execute(_sql("set_metadata"), index_uid, text)

    async def put_shards(self, rows: Iterable[msgspec.Raw]) -> None:
        """Add or replace shards. Others stay, or their ingesters would drop their documents."""
        await self._connection.execute(_sql("put_shards"), _json_array(rows))

    async def sources_ahead(self, index_uid: str, shards: Iterable[msgspec.Raw]) -> set[str]:
        """Return the sources in which one of these shards has a further position."""
        rows = await self._connection.fetch(_sql("shards_ahead"), index_uid, _json_array(shards))
        return {row["source_id"] for row in rows}

    async def compare_delete_tasks(
        self, index_uid: str, rows: Iterable[msgspec.Raw], replaced: str | None
    ) -> DeleteTaskClashes:
        """Compare an index's delete tasks, ignoring those of the index that it replaces."""
        (row,) = await self._connection.fetch(
            _sql("compare_delete_tasks"), index_uid, _json_array(rows), replaced
        )
        return DeleteTaskClashes(**row)

    async def add_delete_tasks(self, rows: Iterable[msgspec.Raw]) -> None:
        """Add the delete tasks whose opstamps are unused."""
        await self._connection.execute(_sql("add_delete_tasks"), _json_array(rows))

    # Splits

    async def splits(self, index_uid: str, *, lock: bool) -> AsyncIterator[TargetSplit]:
        """Yield the splits in the byte order of their IDs. Later writes are not visible to it."""
        cursor = await self._connection.cursor(_sql("list_splits", lock=lock), index_uid)
        while rows := await cursor.fetch(CURSOR_ROWS):
            for row in rows:
                yield TargetSplit(*row)

    async def last_merge(self, index_uid: str) -> int:
        """Return the time of the latest merge whose output is published, or `NO_TIMESTAMP`."""
        merged_at: int = await self._connection.fetchval(_sql("last_merge"), index_uid)
        return merged_at

    async def delete_splits(self, splits: Collection[TargetSplit]) -> None:
        """Delete the rows of locked splits by location, which needs no planner statistics."""
        ctids = [split.ctid for split in splits]
        split_ids = [split.split_id for split in splits]
        await self._connection.execute(_sql("delete_splits"), ctids, split_ids)

    async def add_splits(self, index_uid: str, splits: Sequence[SavedSplit]) -> None:
        """Add published splits."""
        records = [
            (
                index_uid,
                split.split_id,
                PUBLISHED,
                split.metadata_json,
                split.delete_opstamp,
                split.time_range_start,
                split.time_range_end,
                split.tags,
                split.node_id,
                split.updated_at,
                split.created_at,
                None if split.published_at == NO_TIMESTAMP else split.published_at,
                None if split.matures_at == NO_TIMESTAMP else split.matures_at,
            )
            for split in splits
        ]
        await self._connection.copy_records_to_table(
            "splits", records=records, columns=_SPLIT_COLUMNS
        )


def _sql(name: str, *, lock: bool = False) -> str:
    return read_query(__package__, f"target/{name}") + ("FOR UPDATE" if lock else "")


def _json_array(rows: Iterable[msgspec.Raw]) -> str:
    return documents.encode(list(rows))
