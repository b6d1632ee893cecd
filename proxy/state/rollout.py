"""Decides whether a new replica pod keeps Kubernetes from deleting another's saved cache.

Kubernetes removes an old pod only when a new one passes its readiness probe. Searchers find nodes
through gossip instead, so they use a node that fails that probe.
"""

from __future__ import annotations

from collections.abc import Collection

from proxy.problems import ProblemCode
from proxy.routing.backends import NO_PEERS
from proxy.state.node_report import NodeReport


def holds_rollout(node: NodeReport, own_problems: Collection[ProblemCode]) -> bool:
    """Return whether replacing another node with this one could delete the last copy."""
    # Otherwise, pods with saved caches would hold each other after a restart, and could be evicted.
    if not node.guards_saved_caches or ProblemCode.CACHE_SAVED in own_problems:
        return False
    # This node's own waiting cache is no substitute: it may be a copy of the damaged database.
    if node.replicas_reporting(ProblemCode.CACHE_SAVED):
        return True
    return ProblemCode.CACHE_WAITING not in own_problems and _may_peer_save(node)


def _may_peer_save(node: NodeReport) -> bool:
    """Return whether a peer's cache waits for this node's database, whose next write saves it.

    This node can see that write first, and would then appear to be as new as the peer.
    """
    identities = {"", *(own.database.identity for own in node.upstreams)}
    waiting = node.replicas_reporting(ProblemCode.CACHE_WAITING)
    # A physical copy has the same identity. Once Quickwit has moved to one, that write never comes.
    node_ids = waiting - node.replicas_reporting(ProblemCode.DATABASE_DIVERGED)
    return any(
        peer.node_id in node_ids and peer.has_database and peer.identity in identities
        for peer in (node.peers or NO_PEERS).serving_replicas
    )
