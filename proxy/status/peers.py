"""Describes other nodes by combining gossip with the routing client's observations.

Gossip knows who a node is and which problems it reports. The client knows whether the node actually
responds, and polls its exact lag.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from proxy.gossip import MemberStatus, MemberView
from proxy.gossip.reports import MemberReport, sanitize_name
from proxy.problems import Problem, ProblemCode
from proxy.roles import Role
from proxy.routing.backends import BackendRole, BackendStatus, Eligibility, Peers
from proxy.routing.freshness import lag_since
from proxy.status.causes import CAUSES, DATABASE_FAILURES, STALENESS
from proxy.status.model import NodeCondition, NodeKind, NodeProblem, NodeStatus
from proxy.status.text import format_duration, format_lag

# Lag above this is reported even if `proxy.max_lag` is disabled.
HIGH_LAG_SECONDS: Final = 10.0

KIND_BY_ROLE: Final = {
    Role.METASTORE: NodeKind.PRIMARY,
    Role.READ_REPLICA: NodeKind.REPLICA,
    Role.ROUTER: NodeKind.ROUTER,
}
_CONDITION_BY_MEMBER_STATUS: Final = {
    MemberStatus.LEFT: NodeCondition.STOPPED,
    MemberStatus.DEAD: NodeCondition.UNREACHABLE,
    MemberStatus.UNKNOWN: NodeCondition.CONNECTING,
}
_CONDITION_BY_ELIGIBILITY: Final = {
    Eligibility.CONNECTING: NodeCondition.CONNECTING,
    Eligibility.NOT_SERVING: NodeCondition.NOT_READY,
    Eligibility.NO_DATABASE: NodeCondition.NOT_READY,
    Eligibility.SUPERSEDED: NodeCondition.NOT_READY,
    Eligibility.DOWN: NodeCondition.UNREACHABLE,
    Eligibility.FOREIGN: NodeCondition.FOREIGN_DATABASE,
    Eligibility.EJECTED: NodeCondition.EJECTED,
    Eligibility.UNKNOWN_LAG: NodeCondition.STALE,
    Eligibility.TOO_OLD: NodeCondition.STALE,
    Eligibility.STANDBY: NodeCondition.IN_RECOVERY,
}
_PROBLEM_BY_CONDITION: Final = {
    NodeCondition.CACHE_ONLY: ProblemCode.DATABASE_UNREACHABLE,
    NodeCondition.NOT_READY: ProblemCode.NODE_NOT_READY,
    NodeCondition.EJECTED: ProblemCode.NODE_EJECTED,
    NodeCondition.IN_RECOVERY: ProblemCode.PRIMARY_IN_RECOVERY,
    NodeCondition.FOREIGN_DATABASE: ProblemCode.FOREIGN_DATABASE,
}


def match_peers(
    members: Sequence[MemberView], backends: Sequence[BackendStatus], now: float
) -> Iterator[tuple[NodeStatus, BackendStatus | None]]:
    """Yield each other node once, with its backend if this node forwards requests to it."""
    unmatched = {backend.address: backend for backend in backends}
    address_by_id = {backend.node_id: backend.address for backend in backends}
    for member in members:
        address = member.grpc_address
        if address not in unmatched:
            address = address_by_id.get(member.node_id)
        backend = unmatched.pop(address or "", None)
        if not member.is_self:
            node = describe_member(member, now)
            yield (node if backend is None else _merge_backend(node, backend)), backend

    for backend in unmatched.values():
        # Without gossip, the only sign of an outage is a replica that serves without a database.
        is_cache_only = backend.eligibility is Eligibility.TOO_OLD and not backend.has_database
        node = NodeStatus(
            name=sanitize_name(backend.node_id or backend.address),
            kind=NodeKind.OTHER,
            condition=NodeCondition.CACHE_ONLY if is_cache_only else NodeCondition.READY,
            zone=_sanitize(backend.zone),
        )
        yield _merge_backend(node, backend), backend


def is_quickwit_backend(backend: BackendStatus | None, peers: Peers | None) -> bool:
    """Return whether a backend has responded as one of Quickwit's nodes. This needs no gossip."""
    if backend is None or peers is None:
        return False
    return backend.is_serving and not peers.backends[backend.address].has_proxy_service


def describe_member(member: MemberView, now: float) -> NodeStatus:
    """Describe a member from its gossip keys, none of which are trusted. `now` is Unix time."""
    report = MemberReport.from_keys(member.keys) if member.is_live else MemberReport()
    condition = _CONDITION_BY_MEMBER_STATUS.get(member.status) or running_condition(
        report.problems, is_ready=member.is_ready, is_cache_only=report.is_cache_only
    )
    lag = member.lag if member.is_ready else None
    if report.cache_timestamp is not None:
        lag = lag_since(report.cache_timestamp, now)
    return NodeStatus(
        name=sanitize_name(member.node_id),
        kind=_member_kind(member),
        condition=condition,
        problems=[NodeProblem(code, min(since, now)) for code, since in report.problems.items()],
        is_quickwit=member.is_quickwit,
        is_ready_in_gossip=member.is_ready,
        has_database=not report.is_probe_failing,
        serves_own_data=report.serves_own_data,
        request_rate=report.request_rate,
        last_search=report.last_search,
        lag=lag,
        lag_is_estimate=report.is_lag_estimate,
        lag_is_coarse=report.cache_timestamp is None,
        version=_sanitize(member.version),
        zone=_sanitize(member.availability_zone),
        services=sorted(member.services),
        grpc_address=_sanitize(member.grpc_address),
        rest_address=_sanitize(member.rest_address),
        gossip_address=_sanitize(member.gossip_address),
    )


def running_condition(
    codes: Collection[ProblemCode], *, is_ready: bool, is_cache_only: bool
) -> NodeCondition:
    """Return the condition of a running node that reports the given problems."""
    if ProblemCode.DRAINING in codes:
        return NodeCondition.DRAINING
    if not is_ready:
        return NodeCondition.NOT_READY
    if is_cache_only:
        return NodeCondition.CACHE_ONLY
    if ProblemCode.STARTING in codes or DATABASE_FAILURES.intersection(codes):
        return NodeCondition.FORWARDING
    if STALENESS.intersection(codes):
        return NodeCondition.STALE
    return NodeCondition.READY


def observe_problem(
    node: NodeStatus, backend: BackendStatus | None, max_lag: float | None
) -> Problem | None:
    """Return the problem that a node's condition implies, unless its own report explains it."""
    if node.kind is NodeKind.OTHER:
        return None
    if node.condition is NodeCondition.UNREACHABLE:
        if backend is None or backend.problem is None:
            return Problem(ProblemCode.NODE_UNREACHABLE)
        # The message may have come from the peer, so it is shown as a quotation.
        return Problem(ProblemCode.NODE_UNREACHABLE, f"health check error {backend.problem!r}")

    explanations = {code for code in node.codes if CAUSES[code].is_disruptive}
    explanations.discard(ProblemCode.SEARCHER_FALLBACK)
    if node.condition is NodeCondition.OTHER_DATABASES:
        return Problem(ProblemCode.DATABASES_DIFFER)
    if backend is not None and backend.eligibility is Eligibility.SUPERSEDED and not explanations:
        return Problem(ProblemCode.TIMELINE_SUPERSEDED, "another primary node has a newer timeline")
    if node.condition in _PROBLEM_BY_CONDITION:
        return None if explanations else Problem(_PROBLEM_BY_CONDITION[node.condition])
    # This node's own staleness is already reported in detail.
    if node.kind is not NodeKind.REPLICA or (node.is_self and explanations):
        return None
    return _observe_lag(node, max_lag)


def _observe_lag(node: NodeStatus, max_lag: float | None) -> Problem | None:
    is_stale = node.condition is NodeCondition.STALE
    if node.lag is None:
        is_unreported = is_stale and not node.codes & STALENESS
        return Problem(ProblemCode.LAG_UNKNOWN) if is_unreported else None
    if is_stale or (max_lag is None and node.lag > HIGH_LAG_SECONDS):
        limit = "disabled" if max_lag is None else format_duration(max_lag)
        detail = f"data is {format_lag(node)} old and `proxy.max_lag` is {limit}"
        return Problem(ProblemCode.DATA_STALE, detail)
    return None


def _merge_backend(node: NodeStatus, backend: BackendStatus) -> NodeStatus:
    kind = node.kind
    if kind is NodeKind.OTHER:
        kind = NodeKind.PRIMARY if backend.role is BackendRole.PRIMARY else NodeKind.REPLICA
    observed = _CONDITION_BY_ELIGIBILITY.get(backend.eligibility, NodeCondition.READY)
    return replace(
        node,
        kind=kind,
        condition=_merge_conditions(node, observed),
        # A node knows better than its callers when its last successful probe was.
        has_database=backend.has_database and node.has_database,
        in_flight=backend.in_flight,
        lag=backend.lag if kind is NodeKind.REPLICA else None,
        lag_is_estimate=backend.is_lag_estimate,
        lag_is_coarse=False,
        grpc_address=sanitize_name(backend.address),
    )


def _merge_conditions(node: NodeStatus, observed: NodeCondition) -> NodeCondition:
    """Prefer what the client observes, except where gossip is more specific."""
    reported = node.condition
    if observed is NodeCondition.UNREACHABLE:
        # Gossip takes a few seconds longer to notice that a draining node has exited.
        # Quickwit's own nodes drain without giving a reason.
        is_unexplained = reported is NodeCondition.NOT_READY and not node.problems
        if is_unexplained or reported in (NodeCondition.DRAINING, NodeCondition.STOPPED):
            return NodeCondition.STOPPED
    elif observed is NodeCondition.FOREIGN_DATABASE:
        return observed
    elif reported in (NodeCondition.CACHE_ONLY, NodeCondition.FORWARDING, NodeCondition.DRAINING):
        return reported
    return observed


def _member_kind(member: MemberView) -> NodeKind:
    if member.role is not None:
        return KIND_BY_ROLE[member.role]
    if member.is_primary:
        return NodeKind.PRIMARY
    return NodeKind.REPLICA if member.is_replica else NodeKind.OTHER


def _sanitize(name: str | None) -> str | None:
    return sanitize_name(name) if name else None
