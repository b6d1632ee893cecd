"""Gossip advertisements that keep Quickwit's searchers working during an outage.

A Quickwit node keeps one address pool per service, containing the ready members that offer it (see
`compute_cluster_change_events` in `quickwit-cluster` and `balance_channel_for_service` in
`quickwit-serve`). A searcher with `use_metastore_read_replica: true` depends on two pools:

- It reads only from `metastore_read_replica` members. A primary node or router therefore advertises
  a second member with that service at its own address, which is ready only while no replica is.
- It does not start until a `metastore` member is ready, although it never reads from one. During a
  database outage, primary nodes therefore stay ready in gossip as placeholders.
"""

from __future__ import annotations

from typing import Final

from proxy.gossip.reports import sanitize_name
from proxy.gossip.view import ClusterView, MemberStatus, MemberView
from proxy.problems import Problem, ProblemCode
from proxy.roles import Role

# A replica node may come back immediately, and searchers can learn that it is ready up to two
# gossip intervals later than this node does.
DEBOUNCE_SECONDS: Final = 2.0
# A member that this node has only heard about may be alive or long dead.
UNKNOWN_MEMBER_WAIT_SECONDS: Final = 5.0

_STATUS_TEXTS: Final = {
    MemberStatus.NOT_READY: "is not ready",
    MemberStatus.LEFT: "has shut down",
    MemberStatus.DEAD: "is unreachable",
    MemberStatus.UNKNOWN: "has not been seen alive",
}


class SearcherFallback:
    """Decides whether searchers fall back to this node. Times are monotonic seconds.

    Attributes:
        problem: Why the fallback is active, or None while it is inactive.
        had_replica: Whether a replica node has ever been ready.
    """

    def __init__(self, now: float) -> None:
        self.problem: Problem | None = None
        self.had_replica = False
        self._started_at = now

    @property
    def is_active(self) -> bool:
        """Whether searchers should read from this node."""
        return self.problem is not None

    def update(self, view: ClusterView, now: float, *, is_ready: bool) -> float | None:
        """Reevaluate the fallback.

        Args:
            view: The current cluster members.
            is_ready: Whether this node can serve requests.

        Returns:
            The seconds until a pending change takes effect and this method must be called again,
            or None if no change is pending.
        """
        if not is_ready:
            self.problem = None
            return None

        replicas = [member for member in view.members if member.offers_replica]
        ready_since = [member.since for member in replicas if member.is_ready]
        if ready_since:
            self.had_replica = True
            delay = min(ready_since) + DEBOUNCE_SECONDS - now
            if delay > 0 and self.is_active:
                return delay
            self.problem = None
            return None

        deadlines = [self._started_at + DEBOUNCE_SECONDS, *map(_debounce_deadline, replicas)]
        delay = max(deadlines) - now
        if delay > 0 and not self.is_active:
            return delay
        states = [
            f"{sanitize_name(member.node_id)} {_STATUS_TEXTS[member.status]}" for member in replicas
        ]
        detail = ", ".join(states) or "the cluster has no replica nodes"
        self.problem = Problem(ProblemCode.SEARCHER_FALLBACK, detail)
        return None


def needs_placeholder(view: ClusterView, now: float) -> bool:
    """Return whether a primary node without a database should stay ready in gossip.

    Quickwit balances requests over all ready members, so the node must first be sure that it will
    not take traffic from one that works.
    """
    if view.is_alone:
        return False
    for member in view.members:
        if member.is_self:
            continue
        # A new member's keys can arrive later than its name.
        may_be_primary = Role.METASTORE.value in member.services or not member.keys
        is_undecided = member.status is MemberStatus.UNKNOWN and now < _debounce_deadline(member)
        if may_be_primary and (member.is_ready or is_undecided):
            return False
    return True


def _debounce_deadline(member: MemberView) -> float:
    if member.status is MemberStatus.UNKNOWN:
        return member.since + UNKNOWN_MEMBER_WAIT_SECONDS
    return member.since + DEBOUNCE_SECONDS
