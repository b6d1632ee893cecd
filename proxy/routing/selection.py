"""Which backend takes a call.

A router, if the client has one, takes every call. Otherwise a read that a replica may serve
goes to the first of these:

1. an eligible replica, in the client's own availability zone if there is one; a read that two nodes
   have failed goes to the primary instead
2. a primary that serves, while it has room for another such read (a *fallback*)
3. a replica whose data is too old, if stale answers are allowed
4. without a serving primary, a replica whose circuit breaker is open
5. a primary that is connected but does not serve: it may yet answer, or say why it cannot

Every other call goes to a primary that serves, or else as in 5. A write never goes to a replica,
and no call to a backend of another cluster. Of several backends the one with fewer calls in flight
is chosen, out of two that are drawn at random.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, Generic, NamedTuple, TypeVar

from proxy.routing.backends import Backend, BackendRole, BackendState, BackendStatus, Eligibility
from proxy.routing.requirements import ANY_REPLICA, Requirements
from proxy.routing.retries import MAX_FAILURES, Failure, count_failed

B = TypeVar("B", bound=Backend)


# A replica with a lag below this (seconds) is asked for a position that it has not reported yet.
# It has probably replayed the position by now, and otherwise waits a moment for it.
_KEEPS_UP: Final = 0.75

# Lags that differ by less than this count as equal. Nodes are polled at different times, so the
# lags of two nodes with the same data are never identical.
LAG_TOLERANCE_SECONDS: Final = 1.0


class Route(StrEnum):
    """Why a backend was chosen; the value of `x-metastore-route`."""

    REPLICA = "replica"
    PRIMARY = "primary"
    FALLBACK = "fallback"
    STALE = "stale"


class Selection(NamedTuple, Generic[B]):
    """The backend for a call, and the route that led there."""

    backend: B
    route: Route


@dataclass(frozen=True, slots=True)
class RoutingPolicy:
    """The settings of `select`.

    zone            the availability zone of this client; "" for none
    serve_stale     whether a replica whose data is too old may answer when no primary can
    max_fallbacks   how many reads primaries take at once in place of replicas; None for no limit
    """

    zone: str = ""
    serve_stale: bool = True
    max_fallbacks: int | None = None

    def has_room(self, backends: Collection[Backend]) -> bool:
        """Return whether the primaries may take another read in place of a replica."""
        in_flight = sum(backend.fallbacks for backend in backends)
        return self.max_fallbacks is None or in_flight < self.max_fallbacks


def select(
    backends: Collection[B],
    requirements: Requirements,
    failures: Mapping[Backend, Failure],
    policy: RoutingPolicy,
    now: float,
) -> Selection[B] | None:
    """Return the backend for a call at `now`, by the rules above; None when none is left.

    A backend that has failed this call is not chosen again.
    """
    # For each role, the backends by what `eligibility` says of them.
    groups = {role: defaultdict[str, list[B]](list) for role in BackendRole}
    # Waiting at each replica in turn would add up.
    may_wait = Failure.BEHIND not in failures.values()
    for backend in backends:
        if backend not in failures:
            reason = eligibility(backend, requirements, now, may_wait=may_wait)
            groups[backend.role][reason].append(backend)
    primaries, replicas = groups[BackendRole.PRIMARY], groups[BackendRole.REPLICA]
    routers, serving = _serving(groups[BackendRole.ROUTER]), _serving(primaries)
    if routers or not requirements.allows_replica:
        return _least_loaded(
            routers or serving or primaries[Eligibility.NOT_SERVING], Route.PRIMARY
        )

    has_room = policy.has_room(backends)
    is_last_try = bool(failures) and count_failed(failures.values()) == MAX_FAILURES - 1
    if replicas[Eligibility.ELIGIBLE] and not (is_last_try and serving and has_room):
        near = [
            one for one in replicas[Eligibility.ELIGIBLE] if policy.zone and one.zone == policy.zone
        ]
        return _least_loaded(near or replicas[Eligibility.ELIGIBLE], Route.REPLICA)
    if not serving and requirements == ANY_REPLICA:
        # The database behind a primary's node may have been demoted: it is as good as a replica.
        serving = primaries[Eligibility.STANDBY]
    if serving and has_room:
        return _least_loaded(serving, Route.FALLBACK)
    old = replicas[Eligibility.TOO_OLD] + replicas[Eligibility.UNKNOWN_LAG]
    if old and policy.serve_stale and requirements.min_lsn is None and not requirements.needs_lsn:
        return _least_loaded(old, Route.STALE)
    if replicas[Eligibility.EJECTED] and not serving:
        return _least_loaded(replicas[Eligibility.EJECTED], Route.REPLICA)
    return _least_loaded(primaries[Eligibility.NOT_SERVING], Route.FALLBACK) if has_room else None


def is_newer(lag: float | None, other_lag: float | None) -> bool:
    """Return whether `lag` is clearly lower than `other_lag`. Unknown lag (None) is the highest."""
    if lag is None:
        return False
    return other_lag is None or lag + LAG_TOLERANCE_SECONDS < other_lag


def _serving(group: Mapping[str, list[B]]) -> list[B]:
    """Return the backends that serve, the ejected ones only if there are no others.

    Leaves out a primary whose standby was promoted.
    """
    serving = group[Eligibility.ELIGIBLE] + group[Eligibility.EJECTED]
    newest = max(map(_timeline, serving), default=0)
    current = [backend for backend in serving if _timeline(backend) in (0, newest)]
    return [backend for backend in current if backend in group[Eligibility.ELIGIBLE]] or current


def _timeline(primary: Backend) -> int:
    """Return the timeline of a primary, which grows with each promotion; 0 is unknown."""
    return 0 if primary.report is None else primary.report.timeline


def eligibility(
    backend: Backend, requirements: Requirements, now: float, *, may_wait: bool = True
) -> Eligibility:
    """Return `eligible` when a backend can take a call at `now`, else why it cannot.

    With `may_wait` a replica that keeps up is eligible for a position that it may not have yet.
    """
    if backend.is_foreign:
        return Eligibility.FOREIGN
    if backend.state is not BackendState.SERVING:
        return Eligibility(backend.state.value)
    if backend.role is BackendRole.PRIMARY and backend.report and backend.report.in_recovery:
        return Eligibility.STANDBY
    if backend.role is BackendRole.REPLICA and requirements != ANY_REPLICA:
        lag, bound, lsn = backend.lag(now), requirements.max_lag, requirements.min_lsn
        if bound is not None and (lag is None or lag > bound):
            return Eligibility.UNKNOWN_LAG if lag is None else Eligibility.TOO_OLD
        if backend.replayed is None and (lsn is not None or requirements.needs_lsn):
            return Eligibility.UNKNOWN_LAG
        keeps_up = lag is not None and lag <= _KEEPS_UP
        if (backend.replayed or 0) < (lsn or 0) and not (may_wait and keeps_up):
            return Eligibility.BEHIND
    return Eligibility.EJECTED if backend.breaker.open_until > now else Eligibility.ELIGIBLE


def describe(backend: Backend, max_lag: float | None, now: float) -> BackendStatus:
    """Return a backend as it is at `now`, for reads with this bound."""
    return BackendStatus(
        address=backend.address,
        role=backend.role,
        state=backend.state,
        reason=eligibility(backend, Requirements(max_lag=max_lag), now),
        node_id=backend.node_id,
        zone=backend.zone,
        lag=backend.lag(now),
        lsn=None if backend.report is None else backend.report.lsn,
        in_flight=backend.in_flight,
        problem=backend.problem or None,
    )


def _least_loaded(backends: Sequence[B], route: Route) -> Selection[B] | None:
    """Draw two backends at random, and select the one with fewer calls in flight."""
    drawn = random.sample(backends, min(2, len(backends)))
    return Selection(min(drawn, key=lambda one: one.in_flight), route) if drawn else None
