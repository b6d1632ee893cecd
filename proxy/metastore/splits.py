"""Splits: staging, marking and deleting them, and their delete opstamps.

Facts: "now" is the database's transaction time in UTC. Every change locks the rows of the splits it
names, in one order, before it decides. What an unknown index means differs from RPC to RPC and is
said at each function.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from proxy import errors, ids
from proxy.metastore import documents
from proxy.metastore.documents import U64, Count, Integer
from proxy.metastore.index_metadata import Version
from proxy.metastore.requests import index_id_of, required_index_uid, statement
from proxy.metastore.split_query import I64_MAX
from proxy.postgres.pool import Database
from proxy.proto.quickwit import metastore_pb2 as pb

STAGED_STRUCT: Final = "alloc::vec::Vec<quickwit_metastore::split_metadata::SplitMetadata>"
# Long lists of splits are changed in parts that take the database about so many seconds.
_PART_SECONDS: Final = 0.5
# Splits in the first part, and the most that are named in one.
_FIRST_PART: Final = 10
_MAX_NAMES: Final = 10_000


class Mature(msgspec.Struct, frozen=True, tag_field="type", tag="mature"):
    """The split will not be merged any more."""


class Immature(msgspec.Struct, frozen=True, tag_field="type", tag="immature"):
    """The split may be merged for some time after its creation."""

    maturation_period_millis: U64


def maturity_timestamp(maturity: Mature | Immature, create_timestamp: int) -> int:
    """Return when a split becomes mature, in Unix seconds; 0 if it is."""
    if isinstance(maturity, Mature):
        return 0
    return create_timestamp + maturity.maturation_period_millis // 1000


class _TimeRange(msgspec.Struct):
    start: Integer
    end: Integer


class _Footer(msgspec.Struct):
    start: Count
    end: Count


class SplitMetadata(msgspec.Struct):
    """The document of a split: what Quickwit's nodes need to read it.

    A single document that they cannot read makes every list of the index fail.
    """

    version: Version
    split_id: Annotated[str, Meta(max_length=50)]
    index_uid: str
    num_docs: U64
    uncompressed_docs_size_in_bytes: U64
    # The database computes the size of the split from it.
    footer_offsets: _Footer
    partition_id: U64 = U64()
    source_id: str | None = None
    node_id: Annotated[str, Meta(max_length=253)] | None = None
    time_range: _TimeRange | None = None
    create_timestamp: Integer = msgspec.field(default_factory=lambda: int(time.time()))
    maturity: Mature | Immature = Mature()
    tags: list[str] = []
    delete_opstamp: Count = 0
    num_merge_ops: U64 = U64()
    doc_mapping_uid: Annotated[str, Meta(pattern=ids.ULID_PATTERN)] = ids.NIL_ULID

    def row(self, index_uid: str, document: documents.Fields) -> dict[str, Any]:
        """Return the columns of the split; `document` is the whole of its document."""
        tags = sorted(set(self.tags))
        # Old indexers append the number of a pipeline.
        node_id = "unknown" if self.node_id is None else self.node_id.rsplit("/", 1)[0]
        # The keys that columns win over come first: there `list_splits.render_split` finds them.
        first = {
            "index_uid": index_uid,
            "create_timestamp": self.create_timestamp,
            "delete_opstamp": self.delete_opstamp,
        }
        return {
            "split_id": self.split_id,
            "time_range_start": self.time_range and self.time_range.start,
            "time_range_end": self.time_range and self.time_range.end,
            "tags": tags,
            "split_metadata_json": documents.encode(
                first | document | {"index_uid": index_uid, "tags": tags, "node_id": node_id}
            ),
            "delete_opstamp": self.delete_opstamp,
            "maturity_timestamp": maturity_timestamp(self.maturity, self.create_timestamp),
            "node_id": node_id,
        }


def with_new_names(document: documents.Fields) -> documents.Fields:
    """Return the document of a split of any version: its keys by the names they have today."""
    renamed = {"index_id": "index_uid", "size_in_bytes": "uncompressed_docs_size_in_bytes"}
    return {renamed.get(key, key): value for key, value in document.items()}


async def stage_splits(db: Database, request: pb.StageSplitsRequest) -> None:
    """Insert splits as Staged, or overwrite those that are Staged; all or none.

    The index is the request's, whatever the documents say; an empty list succeeds for any index.
    `JsonDeserializeError` with the path of what Quickwit's nodes could not read; `InvalidArgument`
    for a value that cannot be stored; `NotFound(Index)` for an unknown UID; `FailedPrecondition`
    with the splits that are published or marked.
    """
    index_uid = required_index_uid(request)
    text = request.split_metadata_list_serialized_json
    whole = [*map(with_new_names, documents.decode(text, list[documents.Fields], STAGED_STRUCT))]
    splits = documents.decode(documents.encode(whole), list[SplitMetadata], STAGED_STRUCT)
    if not splits:
        return
    rows = [split.row(index_uid, document) for split, document in zip(splits, whole, strict=True)]
    async with db.transaction() as connection:
        written = await connection.fetch(
            statement("splits/stage"), index_uid, documents.encode(rows)
        )
        if len(written) < len(splits):
            staged = {split_id for (split_id,) in written}
            refused = [split.split_id for split in splits if split.split_id not in staged]
            raise errors.FailedPrecondition(errors.splits(refused), "splits are not staged")


async def mark_splits_for_deletion(db: Database, request: pb.MarkSplitsForDeletionRequest) -> None:
    """Mark staged and published splits for deletion; unknown and marked ones are left alone.

    `NotFound(Index)` only when none of the splits exists and no incarnation of the index ID does.
    """
    index_uid = required_index_uid(request)
    if not await change(db, statement("splits/mark"), index_uid, request.split_ids):
        await _require(db, "splits/index_id_exists", index_id_of(index_uid))


async def delete_splits(db: Database, request: pb.DeleteSplitsRequest) -> None:
    """Delete splits that are marked for deletion; unknown ones are ignored.

    `FailedPrecondition`, and nothing deleted, when one is staged or published; `NotFound(Index)`
    when none of the splits exists and this incarnation of the index does not either.
    """
    index_uid = required_index_uid(request)
    if not await delete(db, "splits", index_uid, request.split_ids):
        await _require(db, "splits/index_uid_exists", index_uid)


async def update_splits_delete_opstamp(
    db: Database, request: pb.UpdateSplitsDeleteOpstampRequest
) -> None:
    """Set the delete opstamp of splits in any state; unknown splits are ignored.

    An empty list succeeds for any index. `NotFound(Index)` when none of the splits exists and this
    incarnation of the index does not either.
    """
    index_uid, opstamp = required_index_uid(request), request.delete_opstamp
    if opstamp > I64_MAX:
        raise errors.InvalidArgument(f"field `delete_opstamp` must be at most {I64_MAX}")
    sql = statement("splits/update_opstamp")
    if request.split_ids and not await change(db, sql, index_uid, request.split_ids, opstamp):
        await _require(db, "splits/index_uid_exists", index_uid)


# Also for the tables of metrics and sketch splits


async def delete(db: Database, table: str, index_uid: str, split_ids: Sequence[str]) -> bool:
    """Delete marked splits; return whether there were any.

    `FailedPrecondition`, and nothing deleted, when one is staged or published.
    """
    # A marked split stays marked, so that what may be deleted now may be deleted later.
    in_use = await db.fetchval(statement("splits/in_use", table), index_uid, list(split_ids))
    if in_use:
        raise errors.FailedPrecondition(
            errors.splits(in_use), f"splits `{', '.join(in_use)}` are not deletable"
        )
    return await change(db, statement("splits/delete", table), index_uid, split_ids)


async def change(
    db: Database, sql: str, index_uid: str, split_ids: Iterable[str], *values: object
) -> bool:
    """Run a statement on splits; return whether it changed any.

    Each part of a long list is committed on its own, and takes little time also on a slow database:
    a call that ran out of time gets further when it is repeated.
    """
    names = sorted(set(split_ids))
    has_changed, limit = False, _FIRST_PART
    while names:
        started = time.monotonic()
        tag = await db.execute(sql, index_uid, names[:_MAX_NAMES], limit, *values)
        changed, seconds = int(tag.split()[-1]), time.monotonic() - started
        if changed < limit:
            names = names[_MAX_NAMES:]
        if changed:
            has_changed = True
            limit = max(1, min(10 * limit, int(changed * _PART_SECONDS / seconds)))
    return has_changed


async def _require(db: Database, query: str, index: str) -> None:
    """Raise `NotFound` unless the index with this ID or UID exists."""
    if not await db.fetchval(statement(query), index):
        raise errors.NotFound(errors.index(index_id_of(index)))
