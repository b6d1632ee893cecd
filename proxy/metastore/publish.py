"""Publishing, which atomically changes split states and advances a source's checkpoint.

Some sources track their positions in the `shards` table, guarded by publish tokens. The others use
the checkpoint in the index metadata. As in Quickwit, a position conflict is `InvalidArgument` for
the former and `FailedPrecondition` for the latter.

Unlike Quickwit, which only logs it, we also reject a delta that skips positions of a replayable
source. That happens when a pipeline outlives a restore. It then restarts, and fills the gap.
"""

from __future__ import annotations

import logging
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import TypeAlias

import asyncpg

from proxy import errors
from proxy.ids import index_id_of
from proxy.metastore import documents
from proxy.metastore.checkpoints import STRUCT_NAME, CheckpointDelta, find_conflict, find_gaps
from proxy.metastore.index_metadata import LockedIndex, lock
from proxy.metastore.requests import required_index_uid
from proxy.metastore.shards import ORDERED_TOKEN
from proxy.metastore.sources import is_replayable, is_shard_tracked
from proxy.metastore.statements import statement
from proxy.postgres import QueryRunner
from proxy.proto.quickwit import metastore_pb2 as pb

PublishRequest: TypeAlias = (
    pb.PublishSplitsRequest | pb.PublishMetricsSplitsRequest | pb.PublishSketchSplitsRequest
)

log = logging.getLogger(__name__)


async def publish_splits(database: QueryRunner, request: pb.PublishSplitsRequest) -> None:
    """Publish staged splits, mark the splits they replace, and advance a checkpoint.

    The call is not idempotent. Errors from `publish_transaction` take precedence over those below.

    Raises:
        NotFound: A split does not exist.
        FailedPrecondition: A new split is not staged, or a replaced split is not published.
    """
    async with publish_transaction(database, request, statement("splits/publish")) as outcome:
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
    database: QueryRunner, request: PublishRequest, sql: str
) -> AsyncIterator[asyncpg.Record]:
    """Lock the index, advance the checkpoint and update the splits, then commit on exit.

    Args:
        request: A publish request for any kind of split.
        sql: A statement that takes the index UID, the staged IDs and the replaced IDs.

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
    # The lock is exclusive even if the row does not change. PostgreSQL grants a shared row lock
    # ahead of any waiting exclusive one, so overlapping publishes would starve all other writers.
    async with lock(database, index_uid) as (connection, index):
        if delta is not None:
            has_token = request.HasField("publish_token_opt")
            if not is_shard_tracked(index.source(delta.source_id), has_token=has_token):
                _advance_checkpoint(index, delta)
            elif has_token:
                await _advance_shards(connection, index_uid, delta, request.publish_token_opt)
            else:
                raise errors.InvalidArgument(
                    f"publish token is required for publishing splits for source "
                    f"`{delta.source_id}`"
                )
        staged = list(request.staged_split_ids)
        replaced = list(request.replaced_split_ids)
        (outcome,) = await connection.fetch(sql, index_uid, staged, replaced)
        yield outcome


def _advance_checkpoint(index: LockedIndex, delta: CheckpointDelta) -> None:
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
    for partition_id, interval in delta.partitions.items():
        index.checkpoint.setdefault(delta.source_id, {})[partition_id] = interval.end


async def _advance_shards(
    connection: asyncpg.Connection, index_uid: str, delta: CheckpointDelta, publish_token: str
) -> None:
    queue_id = f"{index_uid}/{delta.source_id}"
    shard_keys = (index_uid, delta.source_id, list(delta.partitions))
    rows = await connection.fetch(statement("shards/lock"), *shard_keys)
    if len(rows) < len(delta.partitions):
        raise errors.NotFound(errors.shard(queue_id))
    for row in rows:
        if row["publish_token"] != publish_token:
            raise _token_error(publish_token, f"{queue_id}/{row['shard_id']}")
    positions = {row["shard_id"]: row["publish_position_inclusive"] for row in rows}
    if conflict := find_conflict(positions, delta):
        raise errors.InvalidArgument(conflict)
    if gaps := find_gaps(positions, delta):
        _log_gaps(index_id_of(index_uid), delta.source_id, gaps, is_rejected=False)
    new_positions = [interval.end for interval in delta.partitions.values()]
    # Shard timestamps come from the node's clock, not the database's.
    await connection.execute(statement("shards/advance"), *shard_keys, new_positions, time.time())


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
