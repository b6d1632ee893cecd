"""Backend selection.

If the client has a router, the router receives every call. Otherwise, a read that replicas may
serve goes to the first of these that exists:

1. An eligible replica, preferably in the client's availability zone. After two backends have
   failed, the last attempt is reserved for the primary.
2. A serving primary that is below its limit for such *fallback* reads.
3. The newest of the replicas that exceed the lag limit, if stale responses are allowed.
4. An ejected replica, if no primary is serving.
5. A primary that is connected but not serving. It may recover in time, or return a useful error.

A table lock blocks the read on every database, so the replicas from steps 1 and 3 that are serving
from their cache during a lock take precedence.

All other calls go to a serving primary or, failing that, follow step 5. Backends of another cluster
are never selected, nor is a primary node without a database while a healthy one exists. Load is
balanced among equal candidates by the "power of two choices".
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple, TypeAlias

from proxy.routing.backends import (
    Backend,
    BackendRole,
    BackendState,
    BackendStatus,
    BackendTraffic,
    Eligibility,
)
from proxy.routing.freshness import is_stale
from proxy.routing.requirements import ANY_REPLICA, Requirements
from proxy.routing.retries import MAX_BACKEND_FAILURES, Failure, count_backend_failures

# Lags that differ by less than this count as equal. Nodes are polled at different times, so the
# lags of two nodes with the same data are never identical.
LAG_TOLERANCE_SECONDS: Final = 1.0
# A replica with less lag than this may receive a read for a WAL position that it has not reported
# yet. It has probably replayed the position since the last poll, and otherwise waits briefly.
_CAUGHT_UP_LAG_SECONDS: Final = 0.75

_ByEligibility: TypeAlias = defaultdict[Eligibility, list[Backend]]


class Route(StrEnum):
    """Why a backend was selected. Reported to callers as `x-metastore-route`."""

    REPLICA = "replica"
    PRIMARY = "primary"
    FALLBACK = "fallback"
    STALE = "stale"


class Selection(NamedTuple):
    """The backend selected for an attempt, and why."""

    backend: Backend
    route: Route


@dataclass(frozen=True, slots=True)
class RoutingPolicy:
    """Client-wide selection settings.

    Attributes:
        zone: The client's availability zone, if any.
        serve_stale: Whether a replica over the lag limit may serve reads that no primary can.
        max_fallbacks: Maximum concurrent fallback reads across all primaries, or None for no limit.
    """

    zone: str | None = None
    serve_stale: bool = True
    max_fallbacks: int | None = None

    def allows_fallback(self, traffic: Mapping[str, BackendTraffic]) -> bool:
        """Return whether the primaries have capacity for another fallback read."""
        if self.max_fallbacks is None:
            return True
        return sum(counts.fallbacks for counts in traffic.values()) < self.max_fallbacks


def select(
    backends: Collection[Backend],
    requirements: Requirements,
    *,
    traffic: Mapping[str, BackendTraffic],
    failures: Mapping[str, Failure],
    policy: RoutingPolicy,
    now: float,
) -> Selection | None:
    """Select the backend for a call's next attempt.

    Args:
        backends: All known backends.
        requirements: The call's requirements.
        traffic: The client's traffic to each backend, by address.
        failures: The call's earlier failures, by address. These backends are skipped.
        policy: Client-wide settings.
        now: The current time in monotonic seconds.

    Returns:
        The backend and route, or None if no backend qualifies.
    """
    # Let only one replica wait for a WAL position, or the waits would add up.
    may_wait = Failure.BEHIND not in failures.values()
    groups: dict[BackendRole, _ByEligibility] = {role: defaultdict(list) for role in BackendRole}
    for backend in backends:
        if backend.address in failures or _yields_to_healthy_primary(backend, backends):
            continue
        eligibility = check_eligibility(
            backend, traffic[backend.address], requirements, now, may_wait=may_wait
        )
        groups[backend.role][eligibility].append(backend)

    primaries = groups[BackendRole.PRIMARY]
    route = Route.PRIMARY
    if routers := _serving(groups[BackendRole.ROUTER]):
        candidates = routers
    elif not requirements.allows_replica:
        candidates = _serving(primaries) or primaries[Eligibility.NOT_SERVING]
    else:
        candidates, route = _read_candidates(
            groups[BackendRole.REPLICA],
            primaries,
            requirements,
            policy,
            may_fall_back=policy.allows_fallback(traffic),
            is_last_attempt=count_backend_failures(failures.values()) == MAX_BACKEND_FAILURES - 1,
            now=now,
        )
    if not candidates:
        return None
    sample = random.sample(candidates, min(2, len(candidates)))
    return Selection(min(sample, key=lambda backend: traffic[backend.address].in_flight), route)


def _read_candidates(
    replicas: _ByEligibility,
    primaries: _ByEligibility,
    requirements: Requirements,
    policy: RoutingPolicy,
    *,
    may_fall_back: bool,
    is_last_attempt: bool,
    now: float,
) -> tuple[list[Backend], Route]:
    """Return the best backends for a read, in the order of preference in the module docstring."""
    serving_primaries = _serving(primaries)
    eligible = replicas[Eligibility.ELIGIBLE]
    stale = []
    if policy.serve_stale and not requirements.depends_on_lsn:
        stale = replicas[Eligibility.TOO_OLD] + replicas[Eligibility.UNKNOWN_LAG]

    if locked := [replica for replica in eligible if replica.tables_locked]:
        return locked, Route.REPLICA
    if locked := [replica for replica in stale if replica.tables_locked]:
        return _newest(locked, now), Route.STALE

    if eligible and not (is_last_attempt and serving_primaries and may_fall_back):
        same_zone = [replica for replica in eligible if policy.zone and replica.zone == policy.zone]
        return same_zone or eligible, Route.REPLICA

    if not serving_primaries and requirements == ANY_REPLICA:
        # A primary node whose database was demoted is as good as a replica.
        serving_primaries = primaries[Eligibility.STANDBY]
    if serving_primaries and may_fall_back:
        return serving_primaries, Route.FALLBACK

    if stale:
        return _newest(stale, now), Route.STALE

    if replicas[Eligibility.EJECTED] and not serving_primaries:
        return replicas[Eligibility.EJECTED], Route.REPLICA

    return (primaries[Eligibility.NOT_SERVING] if may_fall_back else []), Route.FALLBACK


def _serving(group: _ByEligibility) -> list[Backend]:
    """Return the serving backends, including ejected ones only if there are no others.

    A primary on an older timeline is excluded, because its standby has been promoted.
    """
    eligible = group[Eligibility.ELIGIBLE]
    serving = eligible + group[Eligibility.EJECTED]
    latest_timeline = max((backend.timeline for backend in serving), default=0)
    current = [backend for backend in serving if backend.timeline in (0, latest_timeline)]
    return [backend for backend in current if backend in eligible] or current


def _yields_to_healthy_primary(backend: Backend, backends: Collection[Backend]) -> bool:
    """Return whether `backend` is a primary node without a database that another can replace.

    Polling reveals the loss of a database several seconds before the node's health check does.
    """
    if backend.role is not BackendRole.PRIMARY or backend.has_database:
        return False
    return any(
        other.role is BackendRole.PRIMARY
        and other.has_database
        and _check_health(other) is Eligibility.ELIGIBLE
        and (other.timeline == 0 or other.timeline >= backend.timeline)
        for other in backends
    )


def _newest(replicas: list[Backend], now: float) -> list[Backend]:
    """Return the replicas with the newest data.

    WAL positions are exact, so they are compared first. Lag decides among the rest, which includes
    nodes that serve from their cache without a database.
    """
    leaders = [
        replica
        for replica in replicas
        if not any(_has_replayed_more(other, replica) for other in replicas)
    ]
    lags = [replica.lag(now) for replica in leaders]
    lowest_lag = min((lag for lag in lags if lag is not None), default=None)
    return [replica for replica in leaders if not is_newer(lowest_lag, replica.lag(now))]


def _has_replayed_more(replica: Backend, other: Backend) -> bool:
    ours = replica.report
    theirs = other.report
    if ours is None or theirs is None or ours.lsn is None or theirs.lsn is None:
        return False
    is_comparable = ours.identity == theirs.identity and ours.timeline == theirs.timeline
    return is_comparable and ours.lsn > theirs.lsn


def is_newer(lag: float | None, other_lag: float | None) -> bool:
    """Return whether `lag` is clearly lower than `other_lag`. Unknown lag (None) is the highest."""
    if lag is None:
        return False
    return other_lag is None or lag + LAG_TOLERANCE_SECONDS < other_lag


def check_eligibility(
    backend: Backend,
    traffic: BackendTraffic,
    requirements: Requirements,
    now: float,
    *,
    may_wait: bool = True,
) -> Eligibility:
    """Return whether a backend can serve a call and, if not, why.

    With `may_wait`, a caught-up replica qualifies for a WAL position that it has not reported yet.
    """
    health = _check_health(backend)
    if health is not Eligibility.ELIGIBLE:
        return health
    if backend.role is BackendRole.REPLICA:
        if is_stale(backend.freshness, requirements.max_lag, now):
            return Eligibility.UNKNOWN_LAG if backend.freshness is None else Eligibility.TOO_OLD
        if requirements.depends_on_lsn:
            if backend.replayed_lsn is None:
                return Eligibility.UNKNOWN_LAG
            is_behind = backend.replayed_lsn < (requirements.min_lsn or 0)
            is_caught_up = not is_stale(backend.freshness, _CAUGHT_UP_LAG_SECONDS, now)
            if is_behind and not (may_wait and is_caught_up):
                return Eligibility.BEHIND
    return Eligibility.ELIGIBLE if traffic.breaker.allows_call(now) else Eligibility.EJECTED


def _check_health(backend: Backend) -> Eligibility:
    """Apply the checks that do not depend on the call."""
    if backend.is_foreign:
        return Eligibility.FOREIGN
    if backend.state is not BackendState.SERVING:
        return Eligibility(backend.state.value)
    if backend.role is BackendRole.PRIMARY and backend.report and backend.report.in_recovery:
        return Eligibility.STANDBY
    return Eligibility.ELIGIBLE


def backend_status(
    backend: Backend, traffic: BackendTraffic, max_lag: float | None, now: float
) -> BackendStatus:
    """Return a snapshot of a backend, with its eligibility for reads limited to `max_lag`."""
    return BackendStatus(
        address=backend.address,
        role=backend.role,
        state=backend.state,
        eligibility=check_eligibility(backend, traffic, Requirements(max_lag=max_lag), now),
        node_id=backend.node_id,
        zone=backend.zone,
        lag=backend.lag(now),
        lsn=None if backend.report is None else backend.report.lsn,
        in_flight=traffic.in_flight,
        problem=backend.problem,
        has_database=backend.has_database,
        tables_locked=backend.tables_locked,
    )
