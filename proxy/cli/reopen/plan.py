"""Compares the indexers' queues with the database, without changing anything."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from proxy import errors
from proxy.cli.reopen import target
from proxy.cli.reopen.cluster import Cluster, Queue
from proxy.metastore.checkpoints import position_order
from proxy.metastore.ingest_queues import ShardKey, count_records
from proxy.postgres import Database


@dataclass(frozen=True, slots=True)
class Repair:
    """A queue whose row is missing, or starts before it.

    Attributes:
        stored: The row's position, or None if there is no row.
    """

    queue: Queue
    stored: str | None

    @property
    def queued_documents(self) -> int | None:
        """The documents that the indexer still holds, if it has said."""
        if self.queue.last is None:
            return None
        return count_records(self.queue.last) - count_records(self.queue.truncated)

    @property
    def lost_documents(self) -> int:
        """The documents that were published in the lost database, and have left the queue."""
        return count_records(self.queue.truncated) - count_records(self.stored or "")


@dataclass(slots=True)
class Plan:
    """What the command can and cannot repair.

    Attributes:
        indexers: The IDs of those that have listed their queues.
        absent_indexers: Why each of the others has not, by ID.
        orphans: The queues whose index or source the database lacks.
    """

    indexers: list[str]
    absent_indexers: dict[str, str]
    repairs: dict[ShardKey, Repair] = field(default_factory=dict)
    orphans: list[Repair] = field(default_factory=list)


async def make_plan(cluster: Cluster, database: Database) -> Plan:
    """Return the plan.

    Raises:
        Unavailable: The primary nodes do not confirm that Quickwit uses this database.
    """
    # A queue is truncated after the commit, so it must be read before the rows.
    listed = await cluster.list_queues()
    stored, leaders = await target.read_shards(database)
    unknown = dict.fromkeys(leaders - set(listed.indexers), "it is not running")
    plan = Plan(sorted(listed.indexers), unknown | listed.failures)
    behind = find_behind(listed.queues, stored)
    behind_by_node = await find_behind_by_node(cluster, listed.queues)
    if not behind and not any(behind_by_node.values()):
        return plan

    # The row of a shard that has finished in the meantime is missing too.
    again = await cluster.list_queues()
    plan.absent_indexers |= again.failures
    behind &= again.queues.keys()
    for node_id, shards in behind_by_node.items():
        if shards & again.queues.keys() != behind:
            raise errors.Unavailable(
                f"primary node `{node_id}` has other shards than {database.uri}, so nothing was "
                "changed: both must use the promoted server, and not the former primary database"
            )
    indexable = await target.find_indexable(database, {shard.index_uid for shard in behind})
    for shard in sorted(behind):
        repair = Repair(listed.queues[shard], stored.get(shard))
        if shard.index_uid in indexable:
            plan.repairs[shard] = repair
        else:
            plan.orphans.append(repair)
    return plan


async def find_behind_by_node(
    cluster: Cluster, queues: Mapping[ShardKey, Queue]
) -> dict[str, set[ShardKey]]:
    """Return `find_behind` for each primary node that responds."""
    responses = await cluster.list_shards(list({shard.index_uid for shard in queues}))
    return {node_id: find_behind(queues, stored) for node_id, stored in responses.items()}


def find_behind(queues: Mapping[ShardKey, Queue], stored: Mapping[ShardKey, str]) -> set[ShardKey]:
    """Return the shards that have no row, or whose row starts before their queue."""
    return {
        shard
        for shard, queue in queues.items()
        if shard not in stored or position_order(stored[shard]) < position_order(queue.truncated)
    }
