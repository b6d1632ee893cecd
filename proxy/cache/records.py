"""The records that cache sync moves between PostgreSQL and SQLite.

A *version* is a hash, computed by PostgreSQL, that changes whenever its row does. The records are
`msgspec` structs because an initial load creates millions of them.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from datetime import datetime
from enum import StrEnum, auto
from typing import Final, TypeVar

from msgspec import Struct

from proxy.cache.columns import SearchColumns

# Limit on the JSON fetched by one statement. A larger document is fetched on its own.
BATCH_BYTES: Final = 1024 * 1024
# The keys in `kv` that are cached. A restore rewrites the second whenever it changes splits.
IDENTITY_KEY: Final = "cluster_identity"
RESTORE_KEY: Final = "metastore-proxy/restore"
# The start of `CachedSplit.backup_columns`, in PostgreSQL's binary format. NULL is `-infinity`.
BACKUP_TIMESTAMPS: Final = struct.Struct(">qqqq")


class SplitKey(Struct, frozen=True, gc=False):
    """The primary key of a split."""

    index_uid: str
    split_id: str


class SplitVersion(Struct, frozen=True, gc=False):
    """The current version of a split in the database.

    Attributes:
        version: Its version, or None if it is not published and must not be cached.
        size_bytes: Size of the JSON to fetch for it.
    """

    key: SplitKey
    version: int | None = None
    size_bytes: int = 0


class SplitChange(Struct, frozen=True, gc=False):
    """A recently changed split.

    Attributes:
        split: Its current version.
        transaction_id: The transaction that changed it.
        updated_at: Start time of that transaction.
        is_old: Whether the change is older than the `old_after` threshold of the query.
    """

    split: SplitVersion
    transaction_id: int
    updated_at: datetime
    is_old: bool


class IndexVersion(Struct, frozen=True, gc=False):
    """The current version of an index's metadata in the database, and the size of its JSON."""

    index_uid: str
    version: int
    size_bytes: int


class CachedSplit(Struct, frozen=True, gc=False):
    """A published split in the form in which it is stored.

    Attributes:
        version: Version of the row that it was rendered from.
        columns: The values that searches filter on.
        document: The JSON sent to callers, or None if the row is malformed.
        error: Why the row is malformed. Requests that match it fail, as they would on SQL.
        backup_columns: What a restore cannot derive exactly from the document: the update, create,
            publish and maturity timestamps as `BACKUP_TIMESTAMPS`, followed by the node ID.
    """

    key: SplitKey
    version: int
    columns: SearchColumns
    document: bytes | None
    error: str | None
    backup_columns: bytes


class CachedIndex(Struct, frozen=True, gc=False):
    """Index metadata in the form in which it is stored. See `CachedSplit` for the fields."""

    index_uid: str
    index_id: str
    version: int
    document: bytes | None
    error: str | None


class BackupTable(StrEnum):
    """A table that is cached only for restores."""

    SHARDS = auto()
    DELETE_TASKS = auto()
    INDEX_TEMPLATES = auto()
    KV = auto()


class BackupRow(Struct, frozen=True, gc=False):
    """A row of a `BackupTable`.

    Attributes:
        key: Its primary key as one string.
        index_uid: The index that it belongs to, or empty if there is none.
        json: An object with all of its columns.
        revision: Identifies this version of the row on one server. It is not stored.
    """

    key: str
    index_uid: str
    json: str
    revision: int


class BackupState(Struct, frozen=True):
    """What a restore needs to know about a cache file.

    Attributes:
        complete_until: The splits include the writes up to this time, by the database's clock.
        is_redacted: Whether source credentials have been removed.
        unreadable_tables: The error for each table whose rows are missing or outdated.
        metadata_complete_until: Like `complete_until`, for the indexes and the readable backup
            tables, which are polled less often if they are large. Some files lack it.
        checkpoints_behind_since: The earliest `update_timestamp` of the splits that were polled
            after the indexes, if any. The sources' checkpoints do not cover those splits.
    """

    complete_until: datetime
    is_redacted: bool
    unreadable_tables: dict[BackupTable, str]
    metadata_complete_until: datetime | None = None
    checkpoints_behind_since: datetime | None = None

    def describe_unreadable(self) -> str:
        """Return one line that names the unreadable tables and their errors."""
        return "; ".join(
            f"cannot read `{table}`: {error}" for table, error in self.unreadable_tables.items()
        )


class RowDigest(Struct, frozen=True, gc=False):
    """A summary of a set of rows that is independent of their order."""

    row_count: int = 0
    version_sum: int = 0


class SplitRange(Struct, frozen=True):
    """The splits of several whole indexes, or a range of split IDs in one index.

    Attributes:
        start: Inclusive lower bound on the split ID.
        end: Exclusive upper bound on the split ID, or None for no bound.
    """

    index_uids: tuple[str, ...]
    start: str = ""
    end: str | None = None

    @property
    def is_partial(self) -> bool:
        """Whether the range covers only part of an index."""
        return self.start != "" or self.end is not None


def next_split_id(split_id: str) -> str:
    """Return an inclusive lower bound for the split IDs that follow this one."""
    # PostgreSQL does not allow NUL in text.
    return f"{split_id}\x01"


VersionT = TypeVar("VersionT", SplitVersion, IndexVersion)


def batch_by_size(versions: Iterable[VersionT]) -> Iterator[list[VersionT]]:
    """Group rows into batches that each refer to at most `BATCH_BYTES` of JSON."""
    batch: list[VersionT] = []
    batch_bytes = 0
    for version in versions:
        if batch and batch_bytes + version.size_bytes > BATCH_BYTES:
            yield batch
            batch = []
            batch_bytes = 0
        batch.append(version)
        batch_bytes += version.size_bytes
    if batch:
        yield batch
