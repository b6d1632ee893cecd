"""Derives the impact on searches and writes from the condition of the cluster's nodes."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from proxy.problems import ProblemCode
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
    """Describe the best source that searches can currently use."""
    replicas = status.nodes_of(NodeKind.REPLICA)
    if ready := _in_condition(replicas, NodeCondition.READY):
        return Impact(f"Searches are served by {_count(ready, 'replica')}.")

    degraded = _in_condition(replicas, NodeCondition.CACHE_ONLY)
    if status.serve_stale:
        degraded += _in_condition(replicas, NodeCondition.STALE)
    newest = min(degraded, key=_lag_or_infinity, default=None)
    is_fresh = newest is not None and _lag_or_infinity(newest) <= (status.max_lag or math.inf)
    # A table lock on a standby comes from the primary database, where it blocks reads as well.
    is_locked = newest is not None and ProblemCode.LOCK_WAIT in newest.codes
    if not is_fresh and not is_locked and _can_read_from_primary(status):
        return Impact("Searches are served by the primary database.")
    if newest is None:
        return Impact("Searches are failing.", is_failing=True)

    source = "the cache" if newest.condition is NodeCondition.CACHE_ONLY else "stale data"
    age = "age unknown" if newest.lag is None else f"{format_lag(newest)} old"
    return Impact(f"Searches are served from {source} ({age}).")


def write_impact(status: Status) -> Impact:
    """Describe whether writes can succeed."""
    if status.search_only:
        return Impact("This cluster is search-only.")
    primaries = status.nodes_of(NodeKind.PRIMARY)
    ready = _in_condition(primaries, NodeCondition.READY)
    if writable := [node for node in ready if not node.codes & _WRITE_BLOCKERS]:
        return Impact(f"Writes are served by {_count(writable, 'primary')}.")
    is_standalone = status.members is None and status.fallbacks is None
    if is_standalone and not primaries:
        return Impact("This node is read-only.")
    return Impact("Writes are failing.", is_failing=True)


def _can_read_from_primary(status: Status) -> bool:
    if status.fallbacks is not None and status.fallbacks.limit == 0:
        return False
    readable = {NodeCondition.READY}
    if status.max_lag is None:
        # A primary node on a standby accepts reads that have no lag limit.
        readable.add(NodeCondition.IN_RECOVERY)
    return any(node.condition in readable for node in status.nodes_of(NodeKind.PRIMARY))


def _in_condition(nodes: Sequence[NodeStatus], condition: NodeCondition) -> list[NodeStatus]:
    return [node for node in nodes if node.condition is condition]


def _lag_or_infinity(node: NodeStatus) -> float:
    return math.inf if node.lag is None else node.lag


def _count(nodes: Sequence[NodeStatus], kind: str) -> str:
    return f"1 {kind} node" if len(nodes) == 1 else f"{len(nodes)} {kind} nodes"
