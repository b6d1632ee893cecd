"""A node's state, evaluated from the reports of its components.

Health checks, gossip, metrics, the status page and the request handlers all read the same
`NodeState`. A node is taken out of service only if it cannot serve right now. All other problems
are reported while it keeps serving.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from proxy.problems import Problem, ProblemCode
from proxy.routing.backends import BackendRole, BackendStatus, Eligibility
from proxy.routing.cache_status import CacheStatus
from proxy.routing.database_report import DatabaseReport
from proxy.routing.freshness import Freshness, is_stale


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeReport:
    """The input to `evaluate`.

    Attributes:
        database: The state of the node's database, or None on a router.
        cache: The state of the cache, or None if it is disabled.
        backends: The nodes that requests can be forwarded to, or None if forwarding is disabled.
        fallbacks: In-flight reads that fell back to a primary node.
        fallback_limit: The limit on `fallbacks`, if any.
        warnings: Problems from other components, which never affect readiness.
        is_standalone: Whether forwarding is allowed, but there is no gossip or backend list.
        is_discovering: Whether the node has just started and may not know all backends yet.
        is_draining: Whether the node is shutting down.
        max_lag: The lag in seconds beyond which data is stale, or None for no limit.
        serve_stale: Whether stale data may be served as a last resort.
    """

    database: DatabaseReport | None = None
    cache: CacheStatus | None = None
    backends: Sequence[BackendStatus] | None = None
    fallbacks: int = 0
    fallback_limit: int | None = None
    warnings: Sequence[Problem] = ()
    is_standalone: bool = False
    is_discovering: bool = False
    is_draining: bool = False
    max_lag: float | None = None
    serve_stale: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeState:
    """What a node can serve at one point in time.

    Attributes:
        report: The input that this state was evaluated from.
        is_ready: Whether the node should receive requests.
        has_database: Whether it can serve from its own database.
        is_cache_only: Whether it serves searches from its cache because the database is unusable.
        is_stale: Whether its data exceeds `max_lag` and is served only as a last resort.
        can_forward: Whether a backend is serving.
        has_primary: Whether a backend accepts writes.
        has_fresh_backend: Whether a backend's data is well within `max_lag`.
        freshness: How current the data is that the node itself serves, or None if unknown.
        failure: Why the node cannot use its database or, on a router, any backend.
        problems: All of the node's problems, including `failure`.
    """

    report: NodeReport = NodeReport()
    is_ready: bool = False
    has_database: bool = False
    is_cache_only: bool = False
    is_stale: bool = False
    can_forward: bool = False
    has_primary: bool = False
    has_fresh_backend: bool = False
    freshness: Freshness | None = None
    failure: Problem | None = None
    problems: tuple[Problem, ...] = ()

    @property
    def is_draining(self) -> bool:
        """Whether the node is shutting down."""
        return self.report.is_draining


@dataclass(frozen=True, slots=True)
class _LocalData:
    """The fields of `NodeState` that describe the node's own database and cache."""

    has_database: bool = False
    is_cache_only: bool = False
    is_stale: bool = False
    failure: Problem | None = None


def evaluate(report: NodeReport, now: float) -> NodeState:
    """Compute a node's state at monotonic time `now`."""
    serving = [backend for backend in report.backends or () if backend.is_serving]
    has_primary = any(_accepts_writes(backend) for backend in serving)
    # The first backends that a new node discovers may be replicas that are as stale as it is.
    is_discovering = report.is_discovering and not has_primary
    can_forward = bool(serving) and not is_discovering

    if report.database is None:
        local = _LocalData(failure=None if serving else _no_backend(report.backends or ()))
        can_serve = bool(serving)
    else:
        local = _evaluate_local_data(report, report.database, now, is_discovering=is_discovering)
        # A peer's cache does not count. If it did, a rollout during an outage would replace the
        # last node that has a cache with one that has none.
        reaches_database = can_forward and any(backend.has_database for backend in serving)
        can_serve = local.has_database or local.is_cache_only or reaches_database
        cache = report.cache
        if cache is not None and cache.is_blocked and local.has_database and not local.is_stale:
            # A table lock on the primary blocks every database, so it amounts to an outage.
            can_serve = cache.is_available

    has_fresh_replica = any(_is_fresh(backend, report.max_lag) for backend in serving)
    freshness = served_freshness(report.database, report.cache)
    return NodeState(
        report=report,
        is_ready=can_serve and not report.is_draining,
        has_database=local.has_database,
        is_cache_only=local.is_cache_only,
        is_stale=local.is_stale,
        can_forward=can_forward,
        has_primary=has_primary,
        has_fresh_backend=has_primary or has_fresh_replica,
        freshness=freshness,
        failure=local.failure,
        problems=tuple(_collect_problems(report, local, freshness, now)),
    )


def served_freshness(
    database: DatabaseReport | None, cache: CacheStatus | None
) -> Freshness | None:
    """Return the freshness of the local source that searches are served from."""
    database_freshness = None
    if database is not None and database.problem is None:
        database_freshness = database.freshness
    if cache is None or not cache.is_available:
        return database_freshness
    if database_freshness is None or cache.is_blocked:
        return cache.freshness
    if cache.is_in_sync and cache.freshness is not None:
        return cache.freshness
    return database_freshness


def _evaluate_local_data(
    report: NodeReport, database: DatabaseReport, now: float, *, is_discovering: bool
) -> _LocalData:
    # A node that cannot forward to its peers leaves service when it is stale, so that callers move
    # to fresher nodes. A standalone node may be the only one.
    allows_stale = report.serve_stale and (report.backends is not None or report.is_standalone)
    cache = report.cache

    if database.problem is None:
        staleness = _staleness(database.freshness, report.max_lag, now)
        if staleness is None or (allows_stale and not is_discovering):
            return _LocalData(has_database=True, is_stale=staleness is not None)
        # One failed probe makes the database's lag unknown, but the cache is still fresh.
        has_fresh_cache = cache is not None and not is_stale(cache.freshness, report.max_lag, now)
        return _LocalData(is_cache_only=has_fresh_cache and not is_discovering, failure=staleness)

    # A reopened cache is needed only if the first connection attempt fails or hangs.
    is_connecting = database.problem.code is ProblemCode.STARTING and is_discovering
    if cache is None or not cache.is_available or is_connecting:
        return _LocalData(failure=database.problem)
    is_cache_stale = is_stale(cache.freshness, report.max_lag, now)
    if is_cache_stale and not allows_stale:
        return _LocalData(failure=database.problem)
    return _LocalData(is_cache_only=True, is_stale=is_cache_stale, failure=database.problem)


def _collect_problems(
    report: NodeReport, local: _LocalData, freshness: Freshness | None, now: float
) -> Iterator[Problem]:
    if report.is_draining:
        yield Problem(ProblemCode.DRAINING, "the node is shutting down")
    if local.failure is not None:
        yield local.failure
    staleness = _staleness(freshness, report.max_lag, now)
    if staleness is not None and (local.has_database or local.is_cache_only):
        yield staleness
    if report.database is not None:
        yield from report.database.warnings
    if report.cache is not None and report.cache.problem is not None:
        yield report.cache.problem
    if report.cache is not None and report.cache.is_blocked:
        yield Problem(ProblemCode.LOCK_WAIT, "cache sync is waiting for a table lock")
    if report.fallback_limit and report.fallbacks >= report.fallback_limit:
        detail = f"{report.fallbacks} of {report.fallback_limit} fallback reads are in flight"
        yield Problem(ProblemCode.FALLBACK_LIMIT_REACHED, detail)
    yield from report.warnings


def _staleness(freshness: Freshness | None, max_lag: float | None, now: float) -> Problem | None:
    if not is_stale(freshness, max_lag, now):
        return None
    limit = f"`proxy.max_lag` is {max_lag:g} s"
    if freshness is None:
        return Problem(ProblemCode.LAG_UNKNOWN, f"lag is unknown and {limit}")
    return Problem(ProblemCode.DATA_STALE, f"data is {freshness.lag(now):.1f} s old and {limit}")


def _no_backend(backends: Sequence[BackendStatus]) -> Problem:
    states = [f"{backend.address} {backend.problem or backend.state.value}" for backend in backends]
    detail = ", ".join(states) or "none has been discovered"
    return Problem(ProblemCode.NO_BACKEND, f"no backend is serving: {detail}")


def _accepts_writes(backend: BackendStatus) -> bool:
    return backend.role is BackendRole.PRIMARY and backend.eligibility is not Eligibility.STANDBY


def _is_fresh(backend: BackendStatus, max_lag: float | None) -> bool:
    return backend.lag is not None and max_lag is not None and backend.lag <= max_lag / 2
