"""Publishing, which atomically changes split states and advances a source's checkpoint.

Some sources track their positions in the `shards` table, guarded by publish tokens. The others use
the checkpoint in the index metadata. As in Quickwit, a position conflict is `InvalidArgument` for
the former and `FailedPrecondition` for the latter.

Unlike Quickwit, which only logs it, we also reject a delta that skips positions of a replayable
source. That happens when a pipeline outlives a restore. It then restarts, and fills the gap.

The publishes of an index run one at a time, so each round trip under its lock limits their rate. A
publish is therefore two statements and a commit: one locks and reads, and the other writes.
"""

from __future__ import annotations

import logging
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Final, NamedTuple, TypeAlias

import asyncpg

from proxy import errors
from proxy.ids import index_id_of
from proxy.metastore import documents
from proxy.metastore.checkpoints import STRUCT_NAME, CheckpointDelta, find_conflict, find_gaps
from proxy.metastore.index_metadata import LockedIndex
from proxy.metastore.ingest_queues import INGEST_SOURCE_ID, GapListener, ShardKey
from proxy.metastore.requests import required_index_uid
from proxy.metastore.shards import ORDERED_TOKEN
from proxy.metastore.sources import is_replayable, is_shard_tracked
from proxy.metastore.statements import statement
from proxy.postgres import QueryRunner
from proxy.proto.quickwit import metastore_pb2 as pb

PublishRequest: TypeAlias = (
    pb.PublishSplitsRequest | pb.PublishMetricsSplitsRequest | pb.PublishSketchSplitsRequest
)

_LOCK_INDEX: Final = statement("indexes/lock")
_LOCK_WITH_SHARDS: Final = statement("publish/lock_with_shards", lock_index=_LOCK_INDEX)

log = logging.getLogger(__name__)


class _LockedShard(NamedTuple):
    shard_id: str
    position: str
    publish_token: str | None


class _CheckpointUpdate(NamedTuple):
    """A common table expression for a publish's second statement, and its parameters from `$4`."""

    sql: str
    parameters: tuple[object, ...]


_NO_UPDATE: Final = _CheckpointUpdate("", ())


async def publish_splits(
    database: QueryRunner, request: pb.PublishSplitsRequest, *, on_gap: GapListener
) -> None:
    """Publish staged splits, mark the splits they replace, and advance a checkpoint.

    The call is not idempotent. Errors from `publish_transaction` take precedence over those below.

    Raises:
        NotFound: A split does not exist.
        FailedPrecondition: A new split is not staged, or a replaced split is not published.
    """
    async with publish_transaction(database, request, "splits/publish", on_gap) as outcome:
        if missing := outcome["missing"]:
            raise errors.NotFound(errors.splits(missing))
        if rejected := outcome["not_staged"]:
            raise errors.FailedPrecondition(errors.splits(rejected), "splits are not staged")
        if rejected := outcome["not_published"]:
            # The message is misleading, but matches Quickwit's.
            raise errors.FailedPrecondition(
                errors.splits(rejected), "splits are not marked for deletion"
            )


@asynccontextmanager
async def publish_transaction(
    database: QueryRunner, request: PublishRequest, name: str, on_gap: GapListener, **fragments: str
) -> AsyncIterator[asyncpg.Record]:
    """Lock the index, advance the checkpoint and update the splits, then commit on exit.

    Args:
        request: A publish request for any kind of split.
        name: The statement that updates the splits. It takes the index UID, the staged IDs and the
            replaced IDs, and has a `{checkpoint_update}` placeholder.
        on_gap: Called if the delta shows that the database has lost a publish of the ingest API.
        **fragments: Trusted SQL for the statement's other placeholders.

    Yields:
        The statement's result row. The caller raises an exception to roll back.

    Raises:
        JsonDeserializeError: The checkpoint delta is malformed.
        Unsupported: The delta has an unknown key, or a token is given for an unknown source type.
        NotFound: The index, the source or a shard does not exist.
        InvalidArgument: The publish token is missing, the delta conflicts with a shard, or the
            token is unordered and does not own one of the shards.
        InvalidPublishToken: The token is ordered and does not own one of the shards.
        FailedPrecondition: The delta conflicts with the checkpoint in the index metadata, or skips
            positions that the source can replay.
    """
    index_uid = required_index_uid(request)
    delta = None
    if request.HasField("index_checkpoint_delta_json_opt"):
        delta = documents.decode_strict(
            request.index_checkpoint_delta_json_opt, CheckpointDelta, STRUCT_NAME
        )
    token = request.publish_token_opt if request.HasField("publish_token_opt") else None
    staged = list(request.staged_split_ids)
    replaced = list(request.replaced_split_ids)
    async with database.transaction() as connection:
        index, shards = await _lock(connection, index_uid, delta, has_token=token is not None)
        if delta is None:
            update = _NO_UPDATE
        elif is_shard_tracked(index.source(delta.source_id), has_token=token is not None):
            update = _advance_shards(index_uid, shards, delta, token, on_gap)
        else:
            update = _advance_checkpoint(index, delta)
        sql = statement(name, checkpoint_update=update.sql, **fragments)
        (outcome,) = await connection.fetch(sql, index_uid, staged, replaced, *update.parameters)
        yield outcome


async def _lock(
    connection: asyncpg.Connection,
    index_uid: str,
    delta: CheckpointDelta | None,
    *,
    has_token: bool,
) -> tuple[LockedIndex, list[_LockedShard]]:
    """Lock and read an index, and then the delta's shards if the publish could advance them.

    The lock is exclusive even if the row does not change. PostgreSQL grants a shared row lock ahead
    of any waiting exclusive one, so overlapping publishes would starve all other writers.
    """
    if delta is None or not has_token or _has_nul(delta):
        row = await connection.fetchrow(_LOCK_INDEX, index_uid)
        shards = []
    else:
        shard_ids = list(delta.partitions)
        row = await connection.fetchrow(_LOCK_WITH_SHARDS, index_uid, delta.source_id, shard_ids)
        shards = [] if row is None else [_LockedShard(*shard) for shard in row["shards"]]
    return LockedIndex.from_row(index_uid, row), shards


def _has_nul(delta: CheckpointDelta) -> bool:
    """PostgreSQL would reject such an ID ahead of the errors that take precedence."""
    return any("\0" in name for name in (delta.source_id, *delta.partitions))


def _advance_checkpoint(index: LockedIndex, delta: CheckpointDelta) -> _CheckpointUpdate:
    positions = index.checkpoint.get(delta.source_id, {})
    entity = errors.checkpoint_delta(index.index_id, delta.source_id)
    if conflict := find_conflict(positions, delta):
        raise errors.FailedPrecondition(entity, conflict)
    if gaps := find_gaps(positions, delta):
        is_rejected = is_replayable(index.source(delta.source_id))
        _log_gaps(index.index_id, delta.source_id, gaps, is_rejected=is_rejected)
        if is_rejected:
            partition_id, gap = min(gaps.items())
            raise errors.FailedPrecondition(
                entity,
                f"checkpoint delta skips positions {gap} of partition `{partition_id}`: the "
                "pipeline must restart from its checkpoint",
            )
    advanced = positions | {name: interval.end for name, interval in delta.partitions.items()}
    if advanced == positions:
        return _NO_UPDATE
    index.checkpoint[delta.source_id] = advanced
    return _CheckpointUpdate(statement("publish/save_index"), (index.to_json(),))


def _advance_shards(
    index_uid: str,
    shards: Sequence[_LockedShard],
    delta: CheckpointDelta,
    token: str | None,
    on_gap: GapListener,
) -> _CheckpointUpdate:
    if token is None:
        raise errors.InvalidArgument(
            f"publish token is required for publishing splits for source `{delta.source_id}`"
        )
    if _has_nul(delta):
        raise errors.InvalidArgument("a shard ID in the checkpoint delta contains a NUL character")
    queue_id = f"{index_uid}/{delta.source_id}"
    if len(shards) < len(delta.partitions):
        raise errors.NotFound(errors.shard(queue_id))
    for shard in shards:
        if shard.publish_token != token:
            raise _token_error(token, f"{queue_id}/{shard.shard_id}")
    positions = {shard.shard_id: shard.position for shard in shards}
    if conflict := find_conflict(positions, delta):
        raise errors.InvalidArgument(conflict)
    if gaps := find_gaps(positions, delta):
        _log_gaps(index_id_of(index_uid), delta.source_id, gaps, is_rejected=False)
        # The owner starts where its previous publish ended, whether or not this one commits.
        if delta.source_id == INGEST_SOURCE_ID:
            for shard_id in gaps:
                start = delta.partitions[shard_id].start
                on_gap(ShardKey(index_uid, shard_id), positions[shard_id], start)
    new_positions = [interval.end for interval in delta.partitions.values()]
    # Shard timestamps come from the node's clock, not the database's.
    parameters = (delta.source_id, list(delta.partitions), new_positions, time.time())
    return _CheckpointUpdate(statement("publish/advance_shards"), parameters)


def _log_gaps(index_id: str, source_id: str, gaps: Mapping[str, str], *, is_rejected: bool) -> None:
    fields = {"index": index_id, "source": source_id, "partitions": gaps}
    if is_rejected:
        log.warning("rejected a publish that would skip source positions", extra=fields)
    else:
        log.warning("a publish skipped source positions", extra=fields)


def _token_error(publish_token: str, queue_id: str) -> errors.MetastoreError:
    """Return the error for a token that does not own a shard, in a form that its sender can parse.

    Quickwit 0.9.0 has neither ordered tokens nor `InvalidPublishToken`.
    """
    if ORDERED_TOKEN.match(publish_token):
        return errors.InvalidPublishToken(queue_id)
    return errors.InvalidArgument(
        f"failed to apply checkpoint delta: invalid publish token for shard `{queue_id}`"
    )
