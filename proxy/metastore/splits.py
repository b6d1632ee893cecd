"""The RPCs that stage, mark and delete splits, and update their delete opstamps.

Every statement locks its splits in ID order before checking their state, which prevents deadlocks.
Timestamps are the database's transaction time in UTC. The handling of an unknown index differs
between RPCs, to match Quickwit.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from enum import StrEnum
from functools import partial
from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Meta

from proxy import errors, ids
from proxy.ids import index_id_of
from proxy.metastore import documents
from proxy.metastore.documents import U64, Count, Integer
from proxy.metastore.index_metadata import FormatVersion
from proxy.metastore.requests import required_index_uid
from proxy.metastore.statements import BIGINT_MAX, statement
from proxy.metastore.translation import translate
from proxy.postgres import QueryRunner
from proxy.proto.quickwit import metastore_pb2 as pb

STAGED_STRUCT_NAME: Final = "alloc::vec::Vec<quickwit_metastore::split_metadata::SplitMetadata>"

_SplitFields: TypeAlias = Annotated[documents.Fields, Meta(max_length=1000)]

# A bulk change commits in a few equal slices, because every statement may be slow. The upper limit
# keeps a slice of a huge request within the caller's timeout.
_SLICES: Final = 4
_MIN_SLICE_IDS: Final = 1000
_MAX_SLICE_IDS: Final = 10_000
# Splits to be marked are looked up this many at a time, so that some commit before a timeout.
_MAX_LOOKUP_IDS: Final = 100_000

# Keys that old Quickwit versions wrote under another name.
_RENAMED_KEYS: Final = {"index_id": "index_uid", "size_in_bytes": "uncompressed_docs_size_in_bytes"}
# Keys that ListSplits adds from columns. They appear when a listed split is staged again.
_COLUMN_ONLY_KEYS: Final = frozenset({"split_state", "update_timestamp", "publish_timestamp"})


class SplitTable(StrEnum):
    """A table name. Metrics and sketch splits have tables of their own."""

    DOCUMENTS = "splits"
    METRICS = "metrics_splits"
    SKETCHES = "sketch_splits"


class Mature(msgspec.Struct, frozen=True, tag_field="type", tag="mature"):
    """The split is no longer a merge candidate."""


class Immature(msgspec.Struct, frozen=True, tag_field="type", tag="immature"):
    """The split is a merge candidate until its maturation period has elapsed."""

    maturation_period_millis: U64


def maturity_timestamp(maturity: Mature | Immature, create_timestamp: int) -> int:
    """Return the Unix time at which a split matures, or 0 if it was created mature."""
    if isinstance(maturity, Mature):
        return 0
    return create_timestamp + maturity.maturation_period_millis // 1000


class _SplitTimeRange(msgspec.Struct):
    start: Integer
    end: Integer


class _FooterOffsets(msgspec.Struct):
    start: Count
    end: Count


class SplitMetadata(msgspec.Struct):
    """The fields that Quickwit needs in order to deserialize a split.

    They are validated when staging, because one unreadable split breaks every listing of its index.
    """

    version: FormatVersion
    split_id: Annotated[str, Meta(max_length=50)]
    index_uid: str
    num_docs: U64
    uncompressed_docs_size_in_bytes: U64
    # A generated column derives the split's size from these offsets.
    footer_offsets: _FooterOffsets
    partition_id: U64 = U64()
    source_id: str | None = None
    node_id: Annotated[str, Meta(max_length=253)] | None = None
    time_range: _SplitTimeRange | None = None
    create_timestamp: Integer = msgspec.field(default_factory=lambda: int(time.time()))
    maturity: Mature | Immature = Mature()
    tags: Annotated[list[str], Meta(max_length=100_000)] = []
    delete_opstamp: Count = 0
    num_merge_ops: U64 = U64()
    doc_mapping_uid: Annotated[str, Meta(pattern=ids.ULID_PATTERN)] = ids.NIL_ULID

    def to_columns(self, index_uid: str, document: documents.Fields) -> dict[str, object]:
        """Return the input record for `splits/stage`, given the split's complete document."""
        tags = sorted(set(self.tags))
        # Old indexers append a pipeline number to the node ID.
        node_id = "unknown" if self.node_id is None else self.node_id.rsplit("/", 1)[0]
        # Put the keys that columns override first, where `render_split` can replace them cheaply.
        leading_keys = {
            "index_uid": index_uid,
            "create_timestamp": self.create_timestamp,
            "delete_opstamp": self.delete_opstamp,
        }
        return {
            "split_id": self.split_id,
            "time_range_start": self.time_range.start if self.time_range else None,
            "time_range_end": self.time_range.end if self.time_range else None,
            "tags": tags,
            "split_metadata_json": documents.encode(
                leading_keys | document | {"index_uid": index_uid, "tags": tags, "node_id": node_id}
            ),
            "delete_opstamp": self.delete_opstamp,
            "maturity_timestamp": maturity_timestamp(self.maturity, self.create_timestamp),
            "node_id": node_id,
        }


def normalize_keys(document: documents.Fields) -> documents.Fields:
    """Rename legacy keys in a split document, and drop those that belong only in columns."""
    renamed = {} if documents.has_newer_version(document) else _RENAMED_KEYS
    return {
        renamed.get(key, key): value
        for key, value in document.items()
        if key not in _COLUMN_ONLY_KEYS
    }


async def stage_splits(database: QueryRunner, request: pb.StageSplitsRequest) -> None:
    """Atomically insert splits as staged, overwriting any that are already staged.

    The request's index UID overrides the one in each document. An empty list always succeeds.

    Raises:
        JsonDeserializeError: Quickwit would be unable to deserialize a document.
        InvalidArgument: A value does not fit in its column.
        NotFound: The index does not exist.
        FailedPrecondition: A split is already published or marked for deletion.
    """
    index_uid = required_index_uid(request)
    splits_json = request.split_metadata_list_serialized_json
    split_ids, rows_json = await translate(
        partial(_prepare_rows, index_uid, splits_json), request_bytes=len(splits_json)
    )
    if not split_ids:
        return
    async with database.transaction() as connection:
        written = await connection.fetch(statement("splits/stage"), index_uid, rows_json)
        if len(written) < len(split_ids):
            staged = {row["split_id"] for row in written}
            rejected = [split_id for split_id in split_ids if split_id not in staged]
            raise errors.FailedPrecondition(errors.splits(rejected), "splits are not staged")


def _prepare_rows(index_uid: str, splits_json: str) -> tuple[list[str], str]:
    """Validate split documents, and return their IDs and the JSON input for `splits/stage`."""
    normalized = [
        normalize_keys(document)
        for document in documents.decode(splits_json, list[_SplitFields], STAGED_STRUCT_NAME)
    ]
    splits = documents.decode(documents.encode(normalized), list[SplitMetadata], STAGED_STRUCT_NAME)
    rows = [
        split.to_columns(index_uid, document)
        for split, document in zip(splits, normalized, strict=True)
    ]
    return [split.split_id for split in splits], documents.encode(rows)


async def mark_splits_for_deletion(
    database: QueryRunner, request: pb.MarkSplitsForDeletionRequest
) -> None:
    """Mark splits for deletion, ignoring unknown and already marked ones.

    Raises:
        NotFound: No incarnation of the index exists.
    """
    index_uid = required_index_uid(request)
    if not await mark_in_use(database, SplitTable.DOCUMENTS, index_uid, request.split_ids):
        await _require_index(database, "splits/index_id_exists", index_id_of(index_uid))


async def delete_splits(database: QueryRunner, request: pb.DeleteSplitsRequest) -> None:
    """Delete splits that are marked for deletion, ignoring unknown ones.

    Raises:
        FailedPrecondition: A split is staged or published. Nothing is deleted.
        NotFound: This incarnation of the index does not exist.
    """
    index_uid = required_index_uid(request)
    if not await delete_marked(database, SplitTable.DOCUMENTS, index_uid, request.split_ids):
        await _require_index(database, "splits/index_uid_exists", index_uid)


async def update_splits_delete_opstamp(
    database: QueryRunner, request: pb.UpdateSplitsDeleteOpstampRequest
) -> None:
    """Set the delete opstamp of splits in any state, ignoring unknown ones.

    Raises:
        NotFound: The list is not empty, and this incarnation of the index does not exist.
    """
    index_uid = required_index_uid(request)
    opstamp = request.delete_opstamp
    if opstamp > BIGINT_MAX:
        raise errors.InvalidArgument(f"field `delete_opstamp` must be at most {BIGINT_MAX}")
    if not request.split_ids:
        return
    sql = statement("splits/update_opstamp")
    if not await modify_in_slices(database, sql, index_uid, request.split_ids, opstamp):
        await _require_index(database, "splits/index_uid_exists", index_uid)


async def mark_in_use(
    database: QueryRunner, table: SplitTable, index_uid: str, split_ids: Sequence[str]
) -> bool:
    """Mark staged and published splits in `table`, and return whether any were marked."""
    sql = statement("splits/mark", table=table)
    has_marked = False
    for start in range(0, len(split_ids), _MAX_LOOKUP_IDS):
        pending_ids = split_ids[start : start + _MAX_LOOKUP_IDS]
        if len(pending_ids) > _MIN_SLICE_IDS:
            # A retry would otherwise spend its time on the slices that have been committed.
            pending_ids, _ = await _group_by_use(database, table, index_uid, pending_ids)
        if await modify_in_slices(database, sql, index_uid, pending_ids):
            has_marked = True
    return has_marked


async def delete_marked(
    database: QueryRunner, table: SplitTable, index_uid: str, split_ids: Sequence[str]
) -> bool:
    """Delete marked splits from `table`, and return whether any were deleted.

    Raises:
        FailedPrecondition: A split is staged or published. Nothing is deleted.
    """
    # Marking is irreversible, so this check remains valid for all the slices below.
    in_use, marked = await _group_by_use(database, table, index_uid, split_ids)
    if in_use:
        raise errors.FailedPrecondition(
            errors.splits(in_use), f"splits `{', '.join(in_use)}` are not deletable"
        )
    sql = statement("splits/delete", table=table)
    return await modify_in_slices(database, sql, index_uid, marked)


async def _group_by_use(
    database: QueryRunner, table: SplitTable, index_uid: str, split_ids: Sequence[str]
) -> tuple[list[str], list[str]]:
    """Return the IDs of the staged or published splits, and those of the marked ones."""
    sql = statement("splits/by_use", table=table)
    (row,) = await database.fetch(sql, index_uid, list(split_ids))
    return row["in_use"] or [], row["marked"] or []


async def modify_in_slices(
    database: QueryRunner, sql: str, index_uid: str, split_ids: Sequence[str], *parameters: object
) -> bool:
    """Apply a statement to many splits in separately committed slices.

    A call that times out keeps its progress, so its retry has less to do. The size of a slice does
    not depend on elapsed time, which cannot tell a slow row from a slow statement.

    Args:
        sql: A statement that takes the index UID and split IDs, and skips the splits that it has
            already modified.
        *parameters: Any further parameters of the statement.

    Returns:
        Whether any split was modified.
    """
    size = min(max(math.ceil(len(split_ids) / _SLICES), _MIN_SLICE_IDS), _MAX_SLICE_IDS)
    row_count = 0
    for start in range(0, len(split_ids), size):
        slice_ids = split_ids[start : start + size]
        command_tag = await database.execute(sql, index_uid, slice_ids, *parameters)
        row_count += int(command_tag.split()[-1])
    return row_count > 0


async def _require_index(database: QueryRunner, statement_name: str, index_key: str) -> None:
    """Raise `NotFound` unless the statement finds an index with this ID or UID."""
    if not await database.fetchval(statement(statement_name), index_key):
        raise errors.NotFound(errors.index(index_id_of(index_key)))
