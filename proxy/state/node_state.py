"""A node's state, evaluated from the reports of its components.

Health checks, gossip, metrics and the status page all read the same `NodeState`. A node is taken
out of service only if the ranking finds nothing to serve a search. All other problems are reported
while it keeps serving.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from proxy.problems import Problem, ProblemCode
from proxy.routing.backends import (
    NO_PEERS,
    Backend,
    BackendRole,
    BackendState,
    BackendStatus,
    Eligibility,
    Peers,
)
from proxy.routing.freshness import Freshness, oldest
from proxy.routing.ranking import LOST_DATA, LagLimits, best_usable
from proxy.routing.requirements import Requirements
from proxy.state.cache_status import CacheState
from proxy.state.candidates import list_candidates
from proxy.state.upstream_report import UpstreamReport
from proxy.state.upstream_state import UpstreamState, debounce, evaluate_upstream


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeReport:
    """The input to `evaluate`.

    Attributes:
        upstreams: The node's databases with their caches. A router has none.
        peers: The nodes that requests can be forwarded to, or None if forwarding is disabled.
        warnings: Problems from other components, which never affect readiness.
        is_standalone: Whether forwarding is allowed, but there is no gossip or backend list.
        is_starting: Whether the node has just started, and has not been in service yet.
        is_discovering: Whether it is starting, and expects to find a primary node.
        has_loaded: Whether the first load of all caches has ended, successfully or not.
        has_had_access: Whether it has been able to use all of its databases since it started.
        yields_writes: Whether it is a primary node that has never had write access, while another
            one has.
        is_rejected: Whether its seeds belong to another cluster, so that no searcher can find it.
        is_draining: Whether the node is shutting down.
        max_lag: The lag in seconds beyond which data is stale, or None for no limit.
        serve_stale: Whether stale data may be served as a last resort.
    """

    upstreams: Sequence[UpstreamReport] = ()
    peers: Peers | None = None
    warnings: Sequence[Problem] = ()
    is_standalone: bool = False
    is_starting: bool = False
    is_discovering: bool = False
    has_loaded: bool = True
    has_had_access: bool = True
    yields_writes: bool = False
    is_rejected: bool = False
    is_draining: bool = False
    max_lag: float | None = None
    serve_stale: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeState:
    """What a node can serve at one point in time.

    Attributes:
        report: The input that this state was evaluated from.
        upstreams: What it can serve from each of its databases.
        backends: The state of each peer, primaries first.
        is_ready: Whether the node can serve all of its databases, which a rollout waits for.
        is_in_service: Whether it should receive requests, because it can serve at least one.
        has_primary: Whether a backend accepts writes.
        has_waiting_peer: Whether a backend's cache has data that the database lacks.
        failure: Why the node cannot use a database or, on a router, any backend.
        problems: All of the node's problems, including `failure`.
    """

    report: NodeReport = NodeReport()
    upstreams: Sequence[UpstreamState] = ()
    backends: Sequence[BackendStatus] = ()
    is_ready: bool = False
    is_in_service: bool = False
    has_primary: bool = False
    has_waiting_peer: bool = False
    failure: Problem | None = None
    problems: tuple[Problem, ...] = ()

    @property
    def is_draining(self) -> bool:
        """Whether the node is shutting down."""
        return self.report.is_draining

    @property
    def can_read(self) -> bool:
        """Whether the node can serve searches without forwarding them."""
        return any(upstream.can_read for upstream in self.upstreams)

    @property
    def is_cache_only(self) -> bool:
        """Whether the node can serve all searches, but only because it has a cache."""
        can_read_all = all(upstream.can_read for upstream in self.upstreams)
        return can_read_all and any(upstream.is_cache_only for upstream in self.upstreams)

    @property
    def is_probe_failing(self) -> bool:
        """Whether the latest probe of a database failed."""
        return any(not upstream.report.database.is_usable for upstream in self.upstreams)

    @property
    def is_stale(self) -> bool:
        """Whether its own data exceeds `max_lag`."""
        return any(upstream.staleness is not None for upstream in self.upstreams)

    @property
    def freshness(self) -> Freshness | None:
        """How current its own data is, or None if that is unknown or it has none."""
        if not self.upstreams:
            return None
        return oldest(upstream.freshness for upstream in self.upstreams)


def evaluate(report: NodeReport, now: float) -> NodeState:
    """Compute a node's state at monotonic time `now`."""
    # A node that cannot forward to its peers leaves service when it is stale, so that callers move
    # to fresher nodes. A standalone node may be the only one.
    may_be_stale = report.serve_stale and (report.peers is not None or report.is_standalone)
    limits = LagLimits.from_settings(report.max_lag, serve_stale=may_be_stale)
    upstreams = [evaluate_upstream(upstream, limits, now) for upstream in report.upstreams]
    backends = (report.peers or NO_PEERS).statuses(report.max_lag, now)
    has_primary = any(_accepts_writes(backend) for backend in backends)

    failure = next((upstream.failure for upstream in upstreams if upstream.failure), None)
    if not upstreams:
        can_serve = has_primary or _can_route_search(report, limits, now)
        failure = None if can_serve else _no_backend(backends)
    elif report.is_discovering and not has_primary:
        can_serve = all(_is_ready_before_discovery(upstream) for upstream in upstreams)
    else:
        can_serve = _can_serve_search(report, limits, now)
    is_warming_up = _is_warming_up(report)
    is_available = not (
        report.is_draining or report.is_rejected or report.yields_writes or is_warming_up
    )
    is_settled = not report.is_starting and not report.is_discovering
    # If a node with a waiting cache left service, searches would move to the incomplete database.
    is_needed = is_settled and any(
        upstream.can_read or upstream.is_waiting_for_contents for upstream in upstreams
    )
    return NodeState(
        report=report,
        upstreams=upstreams,
        backends=backends,
        is_ready=can_serve and is_available and not _lacks_what_a_peer_has(report),
        is_in_service=(can_serve or is_needed) and is_available,
        has_primary=has_primary,
        has_waiting_peer=bool((report.peers or NO_PEERS).waiting),
        failure=failure,
        problems=tuple(_collect_problems(report, upstreams, failure, is_warming_up=is_warming_up)),
    )


def _can_serve_search(report: NodeReport, limits: LagLimits, now: float) -> bool:
    """Return whether a search of all databases has a usable candidate other than a peer's cache.

    If a peer's cache counted, or a database that lacks its data, a rollout during an outage or a
    restore would replace the last node that has the data with one that does not.
    """
    peers = (report.peers or NO_PEERS).idle()
    upstreams = [debounce(upstream) for upstream in report.upstreams]
    databases = tuple(upstream.name for upstream in upstreams)
    requirements = Requirements(limits=limits, databases=databases)
    candidates = [
        candidate
        for candidate in list_candidates(requirements, upstreams, peers, now)
        if candidate.lag != LOST_DATA
        and (candidate.is_local or _is_backed_by_database(peers.backends[candidate.name]))
    ]
    return best_usable(candidates, limits, databases) is not None


def _is_backed_by_database(backend: Backend) -> bool:
    return backend.has_database and not backend.has_waiting_cache


def _lacks_what_a_peer_has(report: NodeReport) -> bool:
    """Return whether a node that has never reached its databases would replace a better one.

    A node with a wrong URI or password can still forward searches, or serve an old cache. If that
    made it ready, a rollout would remove the replica nodes that it depends on.
    """
    if report.has_had_access:
        return False
    has_data = all(
        upstream.database.problem is None or upstream.has_cache for upstream in report.upstreams
    )
    return any(
        backend.has_database or (backend.is_warm and not has_data)
        for backend in (report.peers or NO_PEERS).backends.values()
        if backend.role is BackendRole.REPLICA
        and backend.state is BackendState.SERVING
        and not backend.is_foreign
    )


def _can_route_search(report: NodeReport, limits: LagLimits, now: float) -> bool:
    """Return whether a router has a usable candidate for a search of any one database."""
    peers = (report.peers or NO_PEERS).idle()
    names = {database.name for node in peers.backends.values() for database in node.databases}
    searches = (Requirements(limits=limits, databases=(name,)) for name in names or {""})
    return any(best_usable(list_candidates(search, (), peers, now), limits) for search in searches)


def _is_warming_up(report: NodeReport) -> bool:
    """Return whether a first load is running, and a warm peer exists or may still be discovered."""
    if report.has_loaded or report.peers is None or not any(map(_is_loading, report.upstreams)):
        return False
    return report.is_starting or any(
        backend.is_warm and backend.state is BackendState.SERVING and not backend.is_foreign
        for backend in report.peers.backends.values()
    )


def _is_loading(upstream: UpstreamReport) -> bool:
    """Return whether a cache is loading or about to, rather than unable to."""
    cache = upstream.cache
    if cache is None or cache.state is not CacheState.LOADING:
        return False
    problem = upstream.database.problem
    if problem is not None and problem.code is not ProblemCode.STARTING:
        return False
    # A load that has made progress resumes after an interruption.
    has_failed = cache.problem is not None and cache.problem.code is ProblemCode.CACHE_SYNC_FAILED
    return cache.split_count > 0 or not has_failed


def _is_ready_before_discovery(upstream: UpstreamState) -> bool:
    """Keep a new node from serving old data until it knows that there is nothing better."""
    problem = upstream.report.database.problem
    if problem is None:
        return upstream.staleness is None
    return upstream.can_read and problem.code is not ProblemCode.STARTING


def _collect_problems(
    report: NodeReport,
    upstreams: Sequence[UpstreamState],
    failure: Problem | None,
    *,
    is_warming_up: bool,
) -> Iterator[Problem]:
    if report.is_draining:
        yield Problem(ProblemCode.DRAINING, "the node is shutting down")
    if not upstreams and failure is not None:
        yield failure
    if is_warming_up:
        yield _describe_warm_up(report.upstreams)
    for upstream in upstreams:
        yield from upstream.problems
    peers = report.peers or NO_PEERS
    has_waiting_cache = any(upstream.is_waiting_for_contents for upstream in upstreams)
    if peers.waiting and upstreams and not has_waiting_cache:
        detail = "another node's cache has data that the database lacks"
        yield Problem(ProblemCode.PEER_CACHE_WAITING, detail)
    if peers.max_fallbacks and peers.fallbacks >= peers.max_fallbacks:
        detail = f"{peers.fallbacks} of {peers.max_fallbacks} fallback reads are in flight"
        yield Problem(ProblemCode.FALLBACK_LIMIT_REACHED, detail)
    yield from report.warnings


def _describe_warm_up(upstreams: Sequence[UpstreamReport]) -> Problem:
    caches = [upstream.cache for upstream in upstreams if upstream.cache is not None]
    progress = sum(cache.load_progress for cache in caches) / len(caches)
    detail = f"the first load of the cache is {progress:.0%} complete"
    return Problem(ProblemCode.WARMING_UP, detail)


def _no_backend(backends: Sequence[BackendStatus]) -> Problem:
    states = [f"{backend.address} {backend.problem or backend.eligibility}" for backend in backends]
    detail = ", ".join(states) or "none has been discovered"
    return Problem(ProblemCode.NO_BACKEND, f"no backend is serving: {detail}")


def _accepts_writes(backend: BackendStatus) -> bool:
    is_writable = backend.eligibility not in (Eligibility.STANDBY, Eligibility.FOREIGN)
    return backend.role is BackendRole.PRIMARY and backend.is_serving and is_writable
