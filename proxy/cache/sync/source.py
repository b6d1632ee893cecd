"""The queries that cache sync sends to PostgreSQL."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

import asyncpg
import msgspec
from asyncpg.transaction import Transaction

from proxy import errors
from proxy.cache.columns import search_columns
from proxy.cache.lineage import Lineage, WalPosition
from proxy.cache.records import (
    BATCH_BYTES,
    IDENTITY_KEY,
    RESTORE_KEY,
    BackupRow,
    BackupTable,
    CachedIndex,
    CachedSplit,
    IndexVersion,
    RowDigest,
    SplitChange,
    SplitKey,
    SplitRange,
    SplitVersion,
    next_split_id,
)
from proxy.cache.sync.cursor import PollCursor, StagedCounts
from proxy.metastore.index_metadata import render_index_metadata
from proxy.metastore.source_secrets import redact_source_secrets
from proxy.metastore.split_rows import SPLIT_ROW_COLUMNS, SplitRow, render_split
from proxy.postgres import read_query
from proxy.postgres.connection import TrackedConnection
from proxy.postgres.heartbeat import Heartbeat
from proxy.postgres.lag import LagMeter, LagReading
from proxy.postgres.schema import IS_STAGED, UPDATE_TIMESTAMP_INDEX
from proxy.postgres.server_info import ServerInfo
from proxy.routing.freshness import is_stale

CHANGE_PAGE_ROWS: Final = 2000
# BEGIN does no work, so a short timeout detects a connection that died between polls.
BEGIN_TIMEOUT_SECONDS: Final = 5
TABLE_SCAN_TIMEOUT_SECONDS: Final = 600

# A query is charged its elapsed time, up to the sum of these. See `timed.sql`.
COST_MODEL: Final = {
    "trusted_seconds": "0.02",
    "seconds_per_block": "0.00002",
    "seconds_per_row": "0.000005",
}
# Equal to `xmin::text::bigint`, whose conversions would take a third of the time of a scan. An age
# is relative to a point that is fixed for the transaction, and 3 is the first ordinary ID.
_XMIN: Final = "(((SELECT age('3'::xid) + 3::bigint) - age(xmin)) & 4294967295)"
# Hashes that are summed are shifted so that their sum fits in 64 bits.
_HASHES: Final = {
    # `xmin` reveals manual edits. The timestamp tells apart transactions that share an ID, as they
    # can after a failover.
    "split_version": (
        f"(hashtextextended(split_id, timestamp_hash_extended(update_timestamp, {_XMIN})) >> 20)"
    ),
    "index_version": (
        "hashtextextended(index_metadata_json,"
        " hashtextextended(index_id, timestamp_hash_extended(create_timestamp, 0)))"
    ),
    "index_revision": f"(hashint8extended({_XMIN}, 0) >> 20)",
}
_VERSION_COLUMNS: Final = "index_uid, split_id, octet_length(split_metadata_json) AS size_bytes"
# Decoding the tags into Python strings, only to encode them again, would slow a load by a third.
_SPLIT_COLUMNS: Final = (
    f"{SPLIT_ROW_COLUMNS}, split_id, time_range_start, time_range_end, array_to_json(tags) AS tags,"
    " timestamp_send(coalesce(maturity_timestamp, '-infinity'))"
    " || convert_to(node_id, 'UTF8') AS maturity_and_node"
)
# The fragments of `backup_revisions.sql` and `backup_rows.sql`.
_BACKUP_TABLES: Final = {
    BackupTable.SHARDS: {
        "key": "concat_ws('/', index_uid, source_id, shard_id)",
        "index_uid": "index_uid",
        "condition": "TRUE",
    },
    BackupTable.DELETE_TASKS: {
        "key": "opstamp::text",
        "index_uid": "index_uid",
        "condition": "TRUE",
    },
    BackupTable.INDEX_TEMPLATES: {"key": "template_id", "index_uid": "''", "condition": "TRUE"},
    # The heartbeat describes one server, and must not be restored into another.
    BackupTable.KV: {
        "key": "key",
        "index_uid": "''",
        "condition": f"key IN ('{IDENTITY_KEY}', '{RESTORE_KEY}')",
    },
}


class ReconciliationNeededError(Exception):
    """Polling cannot continue until the whole cache has been reconciled."""


@dataclass(frozen=True, slots=True)
class DatabaseSnapshot:
    """Describes a REPEATABLE READ snapshot.

    Attributes:
        incarnation: The postmaster's start time, which identifies one run of one server.
        storage_id: Changes when the database or its tables are replaced or rewritten.
        table_id: See `Lineage`.
        xmin: All transactions with a lower ID have finished.
        xmax: No transaction with this or a higher ID has finished.
        started_at: When the transaction started, in UTC by the server's clock.
        has_timestamp_index: Whether the index that spares polls a table scan is usable.
    """

    incarnation: str
    storage_id: str
    table_id: str
    xmin: int
    xmax: int
    started_at: datetime
    has_timestamp_index: bool

    def continues(self, earlier: DatabaseSnapshot | None) -> bool:
        """Return whether this is a later snapshot of the same history."""
        if earlier is None:
            return True
        return self.storage_id == earlier.storage_id and self.xmax >= earlier.xmax

    def has_commits_since(self, earlier: DatabaseSnapshot | None) -> bool:
        """Return whether any transaction may have committed since an earlier snapshot."""
        # A standby does not expose the transactions in progress, so they cannot be compared.
        return earlier is None or self.xmax != earlier.xmin


@dataclass(frozen=True, slots=True)
class RevisionScan:
    """A digest of the revisions of all indexes, and some of these revisions by index UID."""

    digest: RowDigest
    revisions: dict[str, int]


@dataclass(frozen=True, slots=True)
class BackupScan:
    """A digest of the revisions of a whole `BackupTable`, and some row locations by revision."""

    digest: RowDigest
    ctids: dict[int, str]


class SyncSource:
    """Reads versions, digests and rows over one connection.

    A query uses the open `snapshot`, or else a snapshot of its own. Driver errors propagate, and
    the caller must terminate the connection after any error that leaves a transaction open.

    Attributes:
        connection: The underlying connection, which is idle between snapshots.
        incarnation: Identifies the run of the server that all snapshots come from.
        cpu_seconds: Estimated database CPU time spent finding changes, excluding row transfers.
        is_blocked: Whether a snapshot has timed out waiting for a table lock, and is being retried.
    """

    def __init__(
        self,
        connection: TrackedConnection,
        server: ServerInfo,
        meter: LagMeter,
        *,
        redact_secrets: bool,
    ) -> None:
        self.connection = connection
        self.incarnation = server.incarnation
        self.cpu_seconds = 0.0
        self.is_blocked = False
        self._server = server
        self._meter = meter
        self._heartbeat: Heartbeat | None = None
        self._redact_secrets = redact_secrets
        self._latest_snapshot: DatabaseSnapshot | None = None

    @property
    def is_presumed_fresh(self) -> bool:
        """Whether the server would serve reads as fresh, although it has no heartbeat."""
        freshness = self.connection.freshness
        if freshness is None or not freshness.is_estimate:
            return False
        return not is_stale(freshness, self._meter.max_lag, time.monotonic())

    async def read_lag(self) -> LagReading:
        """Measure the lag. Every later snapshot is at least that fresh.

        Raises:
            ReconciliationNeededError: A pooler has passed the query to another server.
        """
        async with asyncio.timeout(BEGIN_TIMEOUT_SECONDS):
            reading = await self._meter.read(self.connection)
        if reading.incarnation != self.incarnation:
            raise ReconciliationNeededError("the connection now leads to another server")
        self._heartbeat = reading.heartbeat
        return reading

    @asynccontextmanager
    async def snapshot(self) -> AsyncIterator[DatabaseSnapshot]:
        """Run the enclosed queries in one snapshot, after waiting for table locks. Reentrant.

        Raises:
            ReconciliationNeededError: The snapshot does not continue the previous one. Behind a
                pooler, even the server can change without a reconnect.
        """
        previous = self._latest_snapshot
        if previous is not None and self.connection.is_in_transaction():
            yield previous
            return
        transaction = await self._begin()
        # No rollback on error: it could hang, and the connection is about to be terminated.
        yield await self._describe_snapshot()
        await transaction.commit()

    @asynccontextmanager
    async def statement_timeout(self, seconds: float) -> AsyncIterator[None]:
        """Limit each enclosed query. Requires an open snapshot, which survives a timeout.

        Raises:
            asyncpg.QueryCanceledError: A query has timed out.
        """
        await self.connection.execute(
            f"SAVEPOINT limited; SET LOCAL statement_timeout = {round(seconds * 1000)}"
        )
        undo = "ROLLBACK TO limited; RELEASE limited"
        try:
            yield
        except asyncpg.QueryCanceledError:
            await self.connection.execute(undo)
            raise
        await self.connection.execute(undo)

    async def _describe_snapshot(self) -> DatabaseSnapshot:
        (row,) = await self.connection.fetch(_sql("describe_snapshot"), UPDATE_TIMESTAMP_INDEX)
        snapshot = DatabaseSnapshot(**row)
        previous = self._latest_snapshot
        if snapshot.incarnation != self.incarnation or not snapshot.continues(previous):
            raise ReconciliationNeededError("the database was restarted, restored or rewritten")
        self._latest_snapshot = snapshot
        return snapshot

    async def _begin(self) -> Transaction:
        while True:
            transaction = self.connection.transaction(isolation="repeatable_read", readonly=True)
            async with asyncio.timeout(BEGIN_TIMEOUT_SECONDS):
                await transaction.start()
                await self.connection.enable_client_check()
            try:
                await self.connection.execute(_sql("prepare_snapshot"))
            except asyncpg.LockNotAvailableError:
                self.is_blocked = True
                await transaction.rollback()
            except asyncpg.SyntaxOrAccessError:
                await transaction.rollback()
                raise
            else:
                self.is_blocked = False
                return transaction

    # Lineage, and comparisons with a cache of another lineage

    async def read_lineage(self) -> Lineage:
        """Return a lineage that covers all snapshots so far. Call this between snapshots.

        It needs no privilege on the tables, which a restore grants only after loading them.

        Raises:
            ReconciliationNeededError: A pooler has passed the query to another server.
        """
        snapshot = self._latest_snapshot or await self._describe_snapshot()
        position = None
        if (row := await self.connection.fetch_if_allowed(_sql("wal_position"))) is not None:
            if row["incarnation"] != self.incarnation:
                raise ReconciliationNeededError("the connection now leads to another server")
            timeline = row["timeline"]
            # A standby sees a failover in the heartbeat sooner than in its control file.
            if self._heartbeat is not None and self._heartbeat.identity == self._server.identity:
                timeline = max(timeline, self._heartbeat.timeline)
            position = WalPosition(
                is_standby=row["is_standby"],
                timeline=timeline,
                lsn=row["lsn"],
                xmax=row["xmax"],
                committed_until=row["committed_until"],
            )
        return Lineage(
            system_id=self._server.system_id,
            storage_id=snapshot.storage_id,
            table_id=snapshot.table_id,
            incarnation=self.incarnation,
            position=position,
        )

    async def is_being_restored(self) -> bool:
        """Return whether `splits` lacks its primary key."""
        (row,) = await self._fetch(_sql("is_being_restored"))
        return bool(row["is_being_restored"])

    async def index_creation_times(self) -> dict[str, datetime]:
        """Return when each index was created, in UTC, by index UID."""
        rows = await self._fetch("SELECT index_uid, create_timestamp FROM indexes", table="indexes")
        return {row["index_uid"]: row["create_timestamp"] for row in rows}

    async def missing_splits(self, keys: Collection[SplitKey]) -> list[SplitKey]:
        """Return those of the splits that are absent or have never been published."""
        rows = await self._fetch(_sql("missing_splits"), *_key_arrays(keys))
        return [_split_key(row) for row in rows]

    async def staged_splits(self, around: datetime) -> list[SplitKey]:
        """Return the staged splits, except those that had been abandoned by this time."""
        return [_split_key(row) for row in await self._fetch(_sql("staged_splits"), around)]

    # Recent changes

    async def current_cursor(self, overlap_seconds: float) -> PollCursor:
        """Return a cursor at the snapshot that finds late commits of up to this duration."""
        async with self.snapshot() as snapshot:
            rows = await self._fetch(_sql("cursor"))
        watermark = rows[0]["watermark"]
        complete_until = self.complete_until(snapshot, watermark)
        since = min(watermark, complete_until - timedelta(seconds=overlap_seconds))
        return PollCursor(since=since, watermark=watermark, staged=_staged_counts(rows))

    def complete_until(self, snapshot: DatabaseSnapshot, watermark: datetime) -> datetime:
        """Return a database time that precedes every commit that the latest snapshot lacks."""
        # The lag usually gives a later bound than the latest timestamp in the data. Without it, an
        # idle table's last change would stay within the cursor's overlap forever.
        if (freshness := self.connection.freshness) is None:
            return watermark
        lag = timedelta(seconds=freshness.lag(time.monotonic()))
        return max(watermark, snapshot.started_at - lag)

    async def staged_counts(self, timestamps: Collection[datetime]) -> StagedCounts:
        """Count the splits that are staged with each of these timestamps, omitting zeros."""
        if not timestamps:
            return {}
        return _staged_counts(await self._fetch(_sql("staged_counts"), list(timestamps)))

    async def changed_splits(
        self, since: datetime, *, old_after: timedelta, skipped_transactions: Collection[int]
    ) -> AsyncGenerator[list[SplitChange], None]:
        """Yield the splits changed after `since`, in any state. Requires an open snapshot."""
        sql = _timed(_sql("changed_splits"))
        cursor = await self.connection.cursor(sql, since, old_after, list(skipped_transactions))
        rows = self._record_cost(await cursor.fetch(CHANGE_PAGE_ROWS))
        while rows:
            yield [
                SplitChange(
                    _split_version(row), row["transaction_id"], row["updated_at"], row["is_old"]
                )
                for row in rows
            ]
            if len(rows) < CHANGE_PAGE_ROWS:
                return
            rows = await cursor.fetch(CHANGE_PAGE_ROWS)

    async def latest_versions(
        self, since: datetime, until: datetime, limit: int
    ) -> list[SplitVersion]:
        """Return the last splits that changed after `since` and up to `until`, in any state."""
        rows = await self._fetch(_sql("latest_versions"), since, until, limit)
        return [_split_version(row) for row in rows]

    # Digests and versions of published splits

    async def all_digests(self) -> dict[str, RowDigest]:
        """Return the digest of every index that has published splits."""
        rows = await self._scan_table(_sql("all_digests"))
        return {row["index_uid"]: _digest(row) for row in rows}

    async def range_digests(self, split_range: SplitRange) -> dict[str, RowDigest]:
        """Return the digest of each index within a range."""
        sql = _range_sql("range_digests", split_range)
        rows = await self._fetch(sql, split_range.index_uids, split_range.start, split_range.end)
        return {row["index_uid"]: _digest(row) for row in rows}

    async def split_counts(self, index_uids: Sequence[str]) -> dict[str, int]:
        """Return the number of published splits of each index."""
        if not index_uids:
            return {}
        rows = await self._fetch(_sql("split_counts"), index_uids)
        return {row["index_uid"]: row["row_count"] for row in rows}

    async def range_versions(
        self, split_range: SplitRange, page_rows: int
    ) -> AsyncGenerator[list[SplitVersion], None]:
        """Yield the published splits in a range. A group of small indexes is a single page."""
        sql = _range_sql("range_versions", split_range)
        limit = page_rows + 1 if len(split_range.index_uids) == 1 else None
        start: str | None = split_range.start
        while start is not None:
            rows = await self._fetch(sql, split_range.index_uids, start, split_range.end, limit)
            start = rows.pop()["split_id"] if len(rows) == limit else None
            yield [_split_version(row) for row in rows]

    async def split_versions(self, keys: Collection[SplitKey]) -> list[SplitVersion]:
        """Return the version of each split, which is None unless it is published."""
        rows = await self._fetch(
            _sql("splits_by_key", columns=_VERSION_COLUMNS), *_key_arrays(keys)
        )
        published = {_split_key(row): _split_version(row) for row in rows}
        return [published.get(key, SplitVersion(key)) for key in keys]

    async def fetch_splits(self, versions: Sequence[SplitVersion]) -> list[CachedSplit]:
        """Fetch and render those of the listed splits that are published."""
        keys = [split.key for split in versions if split.version is not None]
        if not keys:
            return []
        sql = _sql("splits_by_key", columns=_SPLIT_COLUMNS)
        async with self.snapshot():
            rows = await self.connection.fetch(sql, *_key_arrays(keys))
        return [_render_split(row) for row in rows]

    async def range_splits(
        self, split_range: SplitRange, max_page_rows: int
    ) -> AsyncGenerator[list[CachedSplit], None]:
        """Fetch and render all published splits in a range, in pages of about `BATCH_BYTES`."""
        sql = _range_sql("range_splits", split_range, columns=_SPLIT_COLUMNS)
        index_uids = split_range.index_uids
        start = split_range.start
        limit = max_page_rows
        while True:
            async with self.snapshot():
                rows = await self.connection.fetch(
                    sql, index_uids, start, split_range.end, limit, BATCH_BYTES
                )
            if not rows:
                return
            last = rows[-1]
            splits = [_render_split(row) for row in rows]
            # Otherwise this page would stay in memory while the next one is fetched.
            del rows
            yield splits
            if len(splits) < limit and last["total_bytes"] < BATCH_BYTES:
                return
            index_uids = index_uids[index_uids.index(last["index_uid"]) :]
            start = next_split_id(last["split_id"])
            # The server also visits the rows that do not fit, so request only as many as will.
            limit = min(max_page_rows, 1 + len(splits) * BATCH_BYTES // max(1, last["total_bytes"]))

    # Indexes

    async def index_revisions(self, transaction_count: int | None) -> RevisionScan:
        """Scan `indexes` for the revisions of this many recent transactions, or of all if None."""
        (row,) = await self._fetch(_sql("index_revisions"), transaction_count, table="indexes")
        revisions = msgspec.json.decode(row["revisions"] or "{}", type=dict[str, int])
        return RevisionScan(_digest(row), revisions)

    async def index_versions(self, index_uids: Sequence[str]) -> list[IndexVersion]:
        """Return the versions of those indexes that exist."""
        if not index_uids:
            return []
        rows = await self._fetch(_sql("index_versions"), index_uids, table="indexes")
        return [IndexVersion(row["index_uid"], row["version"], row["size_bytes"]) for row in rows]

    async def fetch_indexes(self, versions: Sequence[IndexVersion]) -> list[CachedIndex]:
        """Fetch and render those of the listed indexes that still exist."""
        index_uids = [index.index_uid for index in versions]
        async with self.snapshot():
            rows = await self.connection.fetch(_sql("indexes_by_uid"), index_uids)
        return [_render_index(row, redact_secrets=self._redact_secrets) for row in rows]

    async def data_size_bytes(self) -> int:
        """Return the size of the JSON of all indexes and published splits."""
        (row,) = await self._scan_table(_sql("data_size"))
        return int(row["size_bytes"])

    # Backup tables

    async def backup_revisions(
        self, tables: Sequence[BackupTable], transaction_count: int | None
    ) -> dict[BackupTable, BackupScan]:
        """Scan tables for the rows of this many recent transactions, or of all if None."""
        sql = "UNION ALL\n".join(_backup_sql("backup_revisions", table) for table in tables)
        return {
            BackupTable(row["table_name"]): BackupScan(
                _digest(row),
                msgspec.json.decode(row["ctids"] or "{}", type=dict[int, str]),
            )
            for row in await self._fetch(sql, transaction_count, table=tables[0])
        }

    async def fetch_backup_rows(self, table: BackupTable, ctids: Sequence[str]) -> list[BackupRow]:
        """Fetch rows that `backup_revisions` has listed in the open snapshot."""
        sql = _backup_sql("backup_rows", table)
        return [BackupRow(**row) for row in await self.connection.fetch(sql, ctids)]

    # Statement execution

    async def _fetch(
        self, sql: str, *arguments: object, table: str = "splits"
    ) -> list[asyncpg.Record]:
        async with self.snapshot():
            return self._record_cost(await self.connection.fetch(_timed(sql, table), *arguments))

    async def _scan_table(self, sql: str) -> list[asyncpg.Record]:
        timeout = TABLE_SCAN_TIMEOUT_SECONDS
        async with self.snapshot():
            await self.connection.execute(f"SET LOCAL statement_timeout = '{timeout}s'")
            return self._record_cost(await self.connection.fetch(_timed(sql), timeout=timeout))

    def _record_cost(self, rows: list[asyncpg.Record]) -> list[asyncpg.Record]:
        """Add the cost of a `_timed` query to `cpu_seconds`, and return the query's rows."""
        self.cpu_seconds += rows[0]["cpu_seconds"]
        return [] if rows[0]["is_placeholder"] else rows


def _sql(name: str, **fragments: str) -> str:
    template = read_query(__package__, f"source/{name}")
    return template.format(is_staged=IS_STAGED, **_HASHES, **fragments)


def _timed(sql: str, table: str = "splits") -> str:
    # The server does the timing. The node's clock would include network and event loop delays, and
    # so throttle sync exactly when the node is busy.
    return _sql("timed", query=sql, table=table, **COST_MODEL)


def _range_sql(name: str, split_range: SplitRange, **fragments: str) -> str:
    # Two statements, because an OR condition could not end the index scan.
    end_condition = "$3::text IS NULL" if split_range.end is None else "split_id < $3::text"
    return _sql(name, end_condition=end_condition, **fragments)


def _backup_sql(name: str, table: BackupTable) -> str:
    # A file, a location in it and a transaction identify one version of one row, and are much
    # cheaper to hash than a long key.
    file_id = f"(SELECT coalesce(pg_relation_filenode('{table}'), 0)::bigint << 32)"
    revision = f"hashtidextended(ctid, {file_id} | {_XMIN})"
    return _sql(name, table=table, revision=revision, **_BACKUP_TABLES[table])


def _key_arrays(keys: Collection[SplitKey]) -> tuple[list[str], list[str]]:
    return [key.index_uid for key in keys], [key.split_id for key in keys]


def _staged_counts(rows: Sequence[asyncpg.Record]) -> StagedCounts:
    return {row["update_timestamp"]: row["row_count"] for row in rows if row["row_count"]}


def _digest(row: asyncpg.Record) -> RowDigest:
    return RowDigest(row["row_count"], int(row["version_sum"]))


def _split_key(row: asyncpg.Record) -> SplitKey:
    return SplitKey(row["index_uid"], row["split_id"])


def _split_version(row: asyncpg.Record) -> SplitVersion:
    return SplitVersion(_split_key(row), row["version"], row["size_bytes"])


def _render_split(row: asyncpg.Record) -> CachedSplit:
    split_row = SplitRow(
        split_state=row["split_state"],
        packed_timestamps=row["packed_timestamps"],
        index_uid=row["index_uid"],
        delete_opstamp=row["delete_opstamp"],
        split_metadata_json=row["split_metadata_json"],
    )
    document = None
    reason = None
    try:
        document = render_split(split_row).encode()
    except errors.JsonDeserializeError as error:
        reason = str(error)
    columns = search_columns(row["time_range_start"], row["time_range_end"], row["tags"], document)
    backup_columns = row["packed_timestamps"] + row["maturity_and_node"]
    return CachedSplit(_split_key(row), row["version"], columns, document, reason, backup_columns)


def _render_index(row: asyncpg.Record, *, redact_secrets: bool) -> CachedIndex:
    document = None
    reason = None
    try:
        rendered = render_index_metadata(row["index_metadata_json"], row["create_timestamp"])
        document = redact_source_secrets(rendered) if redact_secrets else rendered
    except errors.JsonDeserializeError as error:
        reason = error.message
    return CachedIndex(row["index_uid"], row["index_id"], row["version"], document, reason)
