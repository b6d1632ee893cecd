"""Decides when `metastore` nodes stand in for the nodes of replicas.

Quickwit's searchers with `use_metastore_read_replica: true` call only members that offer the
service `metastore_read_replica`: while there is none, searches wait and no searcher starts. A
`metastore` node therefore speaks for a second member with this service at its own gRPC address,
which is ready only while no other such member is.

Source: `compute_cluster_change_events` of `quickwit-cluster`, and `balance_channel_for_service` of
`quickwit-serve`. A peer has one pool of addresses per service; a member joins and leaves the pools
of its services as it becomes ready and ceases to be.
"""

from __future__ import annotations

from typing import Final

from proxy.gossip.view import ClusterView, MemberStatus, MemberView

# A change that has lasted for less is none, in seconds: a replica's node may be back at once, and
# searchers learn that one is ready up to two gossip intervals later than this node.
HOLD: Final = 2.0
# A member that others name, and that this node has not seen alive, may be alive or long dead.
UNKNOWN_HOLD: Final = 5.0

_STATES: Final = {
    MemberStatus.NOT_READY: "is not ready",
    MemberStatus.LEFT: "has stopped",
    MemberStatus.DEAD: "gives no sign of life",
    MemberStatus.UNKNOWN: "has not been seen alive",
}


class SearcherFallback:
    """Whether searchers read from the primary, and why: `reason` is "" while they do not.

    `had_replica` is whether a replica's node was ready before. `now` is monotonic seconds.
    """

    def __init__(self, now: float) -> None:
        self.reason = ""
        self.had_replica = False
        self._opened_at = now

    def update(self, view: ClusterView, now: float, *, is_ready: bool) -> float | None:
        """Judge anew. Return after how many seconds to do so again although nothing changes.

        A node that is not ready itself (`is_ready`) stands in for nobody.
        """
        if not is_ready:
            self.reason = ""
            return None
        replicas = [member for member in view.members if member.offers_replica]
        ready_since = [member.since for member in replicas if member.is_ready]
        if ready_since:
            self.had_replica = True
            wait = min(ready_since) + HOLD - now
            if wait > 0 and self.reason:
                return wait
            self.reason = ""
            return None
        wait = max([self._opened_at + HOLD, *map(_end_of_hold, replicas)]) - now
        if wait > 0 and not self.reason:
            return wait
        states = [f"{member.node_id} {_STATES[member.status]}" for member in replicas]
        self.reason = ", ".join(states) or "the cluster has no node for a replica"
        return None


def _end_of_hold(member: MemberView) -> float:
    is_unknown = member.status is MemberStatus.UNKNOWN
    return member.since + (UNKNOWN_HOLD if is_unknown else HOLD)
