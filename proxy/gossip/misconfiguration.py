"""Finds out that nodes are configured in ways that do not fit together.

There are two sources: gossip, and the heartbeat in the database, which every node on that database
sees and which names the node that writes it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from proxy.gossip.view import ClusterView, is_loopback
from proxy.replication.heartbeat import Heartbeat, HeartbeatWriter

# Older heartbeats say nothing of now: a standby may replay those of earlier runs.
MAX_HEARTBEAT_AGE: Final = 30.0
# A node that has written no heartbeat for so long has stopped.
WRITER_TIMEOUT: Final = 10.0
# So many new heartbeats prove that a node runs: one may have been on its way when the node stopped.
_MIN_HEARTBEATS: Final = 2


@dataclass(slots=True)
class _OtherWriter:
    """Another node that writes the heartbeat. Times are monotonic, `at` is the database's."""

    node: HeartbeatWriter
    at: float
    first_seen: float
    last_seen: float
    heartbeats: int = 0

    def is_running(self, now: float) -> bool:
        return self.heartbeats >= _MIN_HEARTBEATS and now - self.last_seen < WRITER_TIMEOUT


class MisconfigurationDetector:
    """Collects heartbeats of other nodes, and derives warnings from them and from gossip.

    `discovery_time` is how many seconds gossip may take to find a node. `now` is monotonic seconds.
    """

    def __init__(self, own: HeartbeatWriter, *, discovery_time: float) -> None:
        self._own = own
        self._discovery_time = discovery_time
        self._other: _OtherWriter | None = None

    def record_heartbeat(self, heartbeat: Heartbeat, age: float, now: float) -> None:
        """Record the heartbeat that the database has now. `age` is seconds of its own clock."""
        writer, other = heartbeat.writer, self._other
        if writer is None or age > MAX_HEARTBEAT_AGE:
            return
        if writer.generation == self._own.generation:
            self._other = None
        elif other is None or other.node != writer:
            self._other = _OtherWriter(writer, heartbeat.at, first_seen=now, last_seen=now)
        elif heartbeat.at > other.at:
            other.at, other.last_seen = heartbeat.at, now
            other.heartbeats += 1

    def warnings(self, view: ClusterView, now: float) -> tuple[str, ...]:
        """Return what is wrong now; each text says what to do."""
        found = [_same_node_id(node_id) for node_id in view.duplicates]
        found += [
            f"the node at {peer} belongs to another cluster than `{view.cluster_id}`: give both "
            "the same `cluster_id`, or remove it from `peer_seeds`"
            for peer in view.refused_by
        ]
        found += [
            f"node `{name}` has a loopback address, at which nodes on other hosts call themselves: "
            "set its `listen_address` (or QW_LISTEN_ADDRESS), or its `advertise_address`"
            for name in view.misplaced
        ]
        if self._other is not None and self._other.is_running(now):
            found.append(self._about_writer(self._other, view, now))
        return tuple(dict.fromkeys(filter(None, found)))

    def _about_writer(self, other: _OtherWriter, view: ClusterView, now: float) -> str:
        """Return what is wrong with another node on the same database; empty when nothing is."""
        node, own = other.node, self._own
        if node.node_id == own.node_id:
            return _same_node_id(own.node_id)
        about = f"node `{node.node_id}` uses the same database as `{own.node_id}`"
        if node.cluster_id != own.cluster_id:
            return (
                f"{about}, but its `cluster_id` is `{node.cluster_id}` and not `{own.cluster_id}`: "
                "give all nodes of a database the same (QW_CLUSTER_ID), or set `proxy.search_only` "
                "where a cluster only searches"
            )
        member = view.get(node.node_id)
        is_known = member is not None and member.is_live
        has_gossip = own.gossip_address and node.gossip_address
        if is_known or not has_gossip or now - other.first_seen <= self._discovery_time:
            return ""
        if is_loopback(node.gossip_address) and not is_loopback(own.gossip_address):
            advice = f"it listens on {node.gossip_address} only: set its `listen_address`"
            return f"{about}, but other hosts do not find it: {advice} (or QW_LISTEN_ADDRESS)"
        return (
            f"{about}, but gossip does not find it: set `peer_seeds` (or QW_PEER_SEEDS) to "
            f"[{node.gossip_address}], or `proxy.gossip: false` if the nodes are to stay apart"
        )


def _same_node_id(node_id: str) -> str:
    return (
        f"two nodes have the `node_id` `{node_id}` and replace each other in the cluster: give "
        "each its own `node_id` (or QW_NODE_ID)"
    )
