"""Derives the impact on searches and writes from the condition of the cluster's nodes."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from proxy.problems import ProblemCode
from proxy.routing.ranking import Candidate, CandidateKind, LagLimits, best_candidates
from proxy.status.model import NodeCondition, NodeKind, NodeStatus, Status
from proxy.status.text import format_lag

# A primary node with one of these problems is ready, but none of its writes succeed.
_WRITE_BLOCKERS: Final = frozenset(
    {ProblemCode.DATABASE_READ_ONLY, ProblemCode.SYNCHRONOUS_STANDBY_MISSING}
)


@dataclass(frozen=True, slots=True)
class Impact:
    """One sentence on how a kind of request is being served, and whether it is failing."""

    text: str
    is_failing: bool = False


def search_impact(status: Status) -> Impact:
    """Describe which nodes the ranking gives searches to."""
    nodes = {node.name: node for node in status.nodes}
    candidates = [
        candidate for node in status.nodes if (candidate := _to_candidate(node, status)) is not None
    ]
    limits = LagLimits.from_settings(status.max_lag, serve_stale=status.serve_stale)
    best = [nodes[candidate.address] for candidate in best_candidates(candidates, limits)]
    if not best:
        failing = [
            database
            for database in status.databases
            if database.condition is NodeCondition.NOT_READY
        ]
        if 0 < len(failing) < len(status.databases):
            names = " or ".join(f"`{database.name}`" for database in failing)
            return Impact(f"Searches that need {names} are failing.", is_failing=True)
        return Impact("Searches are failing.", is_failing=True)
    if best[0].kind is NodeKind.PRIMARY:
        return Impact("Searches are served by the primary database.")
    if ready := _in_condition(best, NodeCondition.READY):
        return Impact(f"Searches are served by {_count(ready, 'replica')}.")

    newest = min(best, key=lambda node: math.inf if node.lag is None else node.lag)
    data = "the cache" if newest.condition is NodeCondition.CACHE_ONLY else "stale data"
    age = "age unknown" if newest.lag is None else f"{format_lag(newest)} old"
    return Impact(f"Searches are served from {data} ({age}).")


def write_impact(status: Status) -> Impact:
    """Describe whether writes can succeed."""
    if status.search_only:
        return Impact("This cluster is search-only.")
    primaries = status.nodes_of(NodeKind.PRIMARY)
    ready = _in_condition(primaries, NodeCondition.READY)
    writable = [node for node in ready if node.has_database and not node.codes & _WRITE_BLOCKERS]
    if writable:
        return Impact(f"Writes are served by {_count(writable, 'primary')}.")
    is_standalone = status.members is None and status.fallbacks is None
    if is_standalone and not primaries:
        return Impact("This node is read-only.")
    return Impact("Writes are failing.", is_failing=True)


def _to_candidate(node: NodeStatus, status: Status) -> Candidate | None:
    """Return a node as a candidate for searches, or None unless it is usable."""
    if node.kind is NodeKind.REPLICA:
        if node.condition is NodeCondition.READY:
            # Gossip rounds the lag up, but the node itself knows that it is fresh.
            return Candidate(CandidateKind.REPLICA_NODE, 0.0, address=node.name)
        if node.condition in (NodeCondition.CACHE_ONLY, NodeCondition.STALE):
            return Candidate(CandidateKind.REPLICA_NODE, node.lag, address=node.name)
    allows_fallback = status.fallbacks is None or status.fallbacks.limit != 0
    if node.kind is NodeKind.PRIMARY and node.has_database and allows_fallback:
        if node.condition is NodeCondition.READY:
            return Candidate(CandidateKind.PRIMARY_NODE, 0.0, address=node.name)
        if node.condition is NodeCondition.IN_RECOVERY:
            return Candidate(CandidateKind.PRIMARY_NODE, node.lag, address=node.name)
    return None


def _in_condition(nodes: Sequence[NodeStatus], condition: NodeCondition) -> list[NodeStatus]:
    return [node for node in nodes if node.condition is condition]


def _count(nodes: Sequence[NodeStatus], kind: str) -> str:
    return f"1 {kind} node" if len(nodes) == 1 else f"{len(nodes)} {kind} nodes"
