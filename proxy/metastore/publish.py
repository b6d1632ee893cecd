"""Publishing: splits change their state and a checkpoint advances, all or nothing.

Facts: sources of type `ingest`, and `file` sources with notifications, keep their positions in the
table `shards`, guarded by publish tokens; all others in `checkpoint` of the index metadata. The
same conflict is `FailedPrecondition` for the latter and `InvalidArgument` for the former.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import asyncpg

from proxy import errors
from proxy.metastore import documents
from proxy.metastore.checkpoints import STRUCT, CheckpointDelta, find_conflict
from proxy.metastore.index_metadata import LockedIndex, lock
from proxy.metastore.requests import required_index_uid, statement
from proxy.metastore.sources import is_shard_tracked
from proxy.postgres.pool import Database
from proxy.proto.quickwit import metastore_pb2 as pb

PublishRequest = (
    pb.PublishSplitsRequest | pb.PublishMetricsSplitsRequest | pb.PublishSketchSplitsRequest
)


async def publish_splits(db: Database, request: pb.PublishSplitsRequest) -> None:
    """Publish staged splits, mark those that they replace, and advance a checkpoint.

    Errors in this order: those of `publishing`, `NotFound(Splits)`, `FailedPrecondition` for
    splits that are not staged, then for replaced ones that are not published. Not idempotent.
    """
    async with publishing(db, request, statement("splits/publish")) as outcome:
        if missing := outcome["missing"]:
            raise errors.NotFound(errors.splits(missing))
        if refused := outcome["not_staged"]:
            raise errors.FailedPrecondition(errors.splits(refused), "splits are not staged")
        if refused := outcome["not_published"]:
            # The text does not match the condition, but it is the one that Quickwit sends.
            raise errors.FailedPrecondition(
                errors.splits(refused), "splits are not marked for deletion"
            )


@asynccontextmanager
async def publishing(
    db: Database, request: PublishRequest, sql: str
) -> AsyncIterator[asyncpg.Record]:
    """Lock the index, advance the checkpoint, and run `sql` on the staged and replaced splits.

    Yields the row that `sql` returns, and commits unless the caller raises.

    `JsonDeserializeError` for the delta, `NotFound(Index)`, `NotFound(Source)`; then for a source
    with shards `InvalidArgument` (no token, or a delta that does not fit), `NotFound(Shard)`,
    `InvalidPublishToken`; for any other `FailedPrecondition` when the delta does not fit.
    """
    index_uid = required_index_uid(request)
    delta = None
    if request.HasField("index_checkpoint_delta_json_opt"):
        delta = documents.decode(request.index_checkpoint_delta_json_opt, CheckpointDelta, STRUCT)
    # The row is rewritten also when nothing changed, as Quickwit does.
    async with lock(db, index_uid, always_save=True) as (connection, index):
        if delta is not None:
            if not is_shard_tracked(index.source(delta.source_id)):
                _advance_checkpoint(index, delta)
            elif request.HasField("publish_token_opt"):
                await _advance_shards(connection, index_uid, delta, request.publish_token_opt)
            else:
                raise errors.InvalidArgument(
                    f"publish token is required for publishing splits for source "
                    f"`{delta.source_id}`"
                )
        staged, replaced = list(request.staged_split_ids), list(request.replaced_split_ids)
        (outcome,) = await connection.fetch(sql, index_uid, staged, replaced)
        yield outcome


def _advance_checkpoint(index: LockedIndex, delta: CheckpointDelta) -> None:
    if conflict := find_conflict(index.checkpoint.get(delta.source_id, {}), delta):
        entity = errors.checkpoint_delta(index.index_id, delta.source_id)
        raise errors.FailedPrecondition(entity, conflict)
    for partition_id, interval in delta.partitions.items():
        index.checkpoint.setdefault(delta.source_id, {})[partition_id] = interval.end


async def _advance_shards(
    connection: asyncpg.Connection, index_uid: str, delta: CheckpointDelta, publish_token: str
) -> None:
    queue_id = f"{index_uid}/{delta.source_id}"
    shards = (index_uid, delta.source_id, list(delta.partitions))
    rows = await connection.fetch(statement("shards/lock"), *shards)
    if len(rows) < len(delta.partitions):
        raise errors.NotFound(errors.shard(queue_id))
    for row in rows:
        if row["publish_token"] != publish_token:
            raise errors.InvalidPublishToken(f"{queue_id}/{row['shard_id']}")
    positions = {row["shard_id"]: row["publish_position_inclusive"] for row in rows}
    if conflict := find_conflict(positions, delta):
        raise errors.InvalidArgument(conflict)
    ends = [interval.end for interval in delta.partitions.values()]
    # This server's clock, as for every shard.
    await connection.execute(statement("shards/advance"), *shards, ends, time.time())
