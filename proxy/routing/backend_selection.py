"""Backend selection.

If the client has a router, the router receives every call. Otherwise, a read that replicas may
serve goes to the backend that `proxy.routing.ranking` prefers, and all other calls go to a serving
primary. If there is none, a primary that is connected may recover in time or return a useful error.

Backends of another cluster are never selected, nor is a primary while one on a newer timeline is
connected. Load is balanced among equal backends by the "power of two choices", preferably within
the client's zone.
"""

from __future__ import annotations

import math
import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from proxy.routing.backends import (
    Backend,
    BackendRole,
    BackendState,
    BackendStatus,
    BackendTraffic,
    Eligibility,
)
from proxy.routing.freshness import is_stale
from proxy.routing.ranking import Candidate, CandidateKind, best_candidates
from proxy.routing.requirements import Requirements
from proxy.routing.retries import MAX_BACKEND_FAILURES, Failure, count_backend_failures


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

    @property
    def is_fallback(self) -> bool:
        """Whether a primary serves the read in place of a replica."""
        return self.backend.role is BackendRole.PRIMARY and self.route is not Route.PRIMARY


@dataclass(slots=True)
class BackendSelector:
    """Selects backends from what a client knows at one point in time.

    Attributes:
        backends: All known backends, by address.
        traffic: The client's traffic to each of them.
        now: The time in monotonic seconds.
        zone: The client's availability zone, if any.
        max_fallbacks: Maximum concurrent fallback reads across all primaries, or None for no limit.
    """

    backends: Mapping[str, Backend]
    traffic: Mapping[str, BackendTraffic]
    now: float
    zone: str | None = None
    max_fallbacks: int | None = None

    @property
    def allows_fallback(self) -> bool:
        """Whether the primaries have capacity for another fallback read."""
        if self.max_fallbacks is None:
            return True
        return sum(counts.fallbacks for counts in self.traffic.values()) < self.max_fallbacks

    def select(
        self,
        requirements: Requirements,
        failures: Mapping[str, Failure],
        rivals: Sequence[Candidate] = (),
    ) -> Selection | None:
        """Select the backend for a call's next attempt.

        Args:
            requirements: The conditions that the backend must meet.
            failures: The call's earlier failures, by address.
            rivals: The cache and database of the node that is forwarding the call.

        Returns:
            The backend and route, or None if no backend qualifies or a rival outranks them all.
        """
        routers = [
            backend
            for backend in self._of_role(BackendRole.ROUTER)
            if backend.state is BackendState.SERVING and backend.address not in failures
        ]
        if routers:
            return Selection(self._balance(routers), Route.PRIMARY)
        if requirements.allows_replica:
            return self._select_for_read(requirements, failures, rivals)
        primaries = [
            backend for backend in self._writable_primaries() if backend.address not in failures
        ]
        return Selection(self._balance(primaries), Route.PRIMARY) if primaries else None

    def candidates(
        self, requirements: Requirements, failures: Mapping[str, Failure]
    ) -> list[Candidate]:
        """Return the backends that may serve a stale-tolerant read, as input for the ranking."""
        replicas = [
            self._to_candidate(backend, requirements, failures.get(backend.address))
            for backend in self._of_role(BackendRole.REPLICA)
            if backend.state is BackendState.SERVING
            and failures.get(backend.address) in (None, Failure.STALE)
        ]
        primaries = [
            self._to_candidate(backend, requirements, failures.get(backend.address))
            for backend in self._preferred_primaries(self._of_role(BackendRole.PRIMARY))
            if failures.get(backend.address) in (None, Failure.STALE)
        ]
        # Quickwit's nodes ignore the lag headers, so they cannot be left to enforce the limit.
        replicas = [
            replica
            for replica in replicas
            if self.backends[replica.address].has_proxy_service
            or requirements.limits.admits(replica.lag)
        ]
        is_last_attempt = count_backend_failures(failures.values()) == MAX_BACKEND_FAILURES - 1
        if is_last_attempt and any(primary.is_usable for primary in primaries):
            return primaries
        return replicas + primaries

    def _select_for_read(
        self,
        requirements: Requirements,
        failures: Mapping[str, Failure],
        rivals: Sequence[Candidate],
    ) -> Selection | None:
        limits = requirements.limits
        best = best_candidates([*rivals, *self.candidates(requirements, failures)], limits)
        if not best or best[0].kind < CandidateKind.REPLICA_NODE:
            return None
        backends = [self.backends[candidate.address] for candidate in best]
        if best[0].kind is CandidateKind.REPLICA_NODE:
            route = Route.REPLICA
            backends = [
                backend for backend in backends if self.zone and backend.zone == self.zone
            ] or backends
        elif self.allows_fallback:
            route = Route.FALLBACK
        else:
            return None
        backend = self._balance(backends)
        # An unusable node of ours may have recovered, and rejects the call if it is still stale.
        is_lag_final = best[0].is_usable or not backend.has_proxy_service
        is_stale = is_lag_final and not limits.is_fresh(best[0].lag)
        if is_stale or failures.get(backend.address) is Failure.STALE:
            route = Route.STALE
        return Selection(backend, route)

    def _to_candidate(
        self, backend: Backend, requirements: Requirements, failure: Failure | None
    ) -> Candidate:
        backend = backend.restricted_to(requirements.databases)
        lag = requirements.lag_of(backend.freshness, self.now)
        if failure is Failure.STALE and lag is not None:
            # The backend has just reported more lag than its last poll showed.
            lag = max(lag, math.nextafter(requirements.limits.max_lag or 0.0, math.inf))
        is_usable = (
            backend.state is BackendState.SERVING
            and (backend.has_database or (backend.has_cache and requirements.allows_cache))
            and self.traffic[backend.address].breaker.allows_call(self.now)
        )
        if len(backend.databases) > 1 and not requirements.databases:
            # The call may not need the node's worst database, so the node is still a last resort.
            # It enforces the limit itself.
            is_usable = is_usable and requirements.limits.admits(lag)
        if backend.role is BackendRole.REPLICA:
            return Candidate(CandidateKind.REPLICA_NODE, lag, is_usable, backend.address)
        is_usable = is_usable and self.allows_fallback
        return Candidate(CandidateKind.PRIMARY_NODE, lag, is_usable, backend.address)

    def _of_role(self, role: BackendRole) -> list[Backend]:
        return [
            backend
            for backend in self.backends.values()
            if backend.role is role and backend.is_connected and not backend.is_foreign
        ]

    def _writable_primaries(self) -> list[Backend]:
        primaries = self._of_role(BackendRole.PRIMARY)
        return self._preferred_primaries([node for node in primaries if not node.in_recovery])

    def _preferred_primaries(self, primaries: list[Backend]) -> list[Backend]:
        """Drop the primaries that a healthier one can replace, even if a call has failed there."""
        latest_timeline = max((node.timeline for node in primaries), default=0)
        current = [node for node in primaries if node.timeline in (0, latest_timeline)]
        serving = [node for node in current if node.state is BackendState.SERVING]
        # Polling reveals the loss of a database several seconds before the health check does.
        return [node for node in serving if node.has_database] or serving or current

    def _balance(self, backends: list[Backend]) -> Backend:
        """Pick a lightly loaded backend, and an ejected one only if there is no other."""
        closed = [
            backend
            for backend in backends
            if self.traffic[backend.address].breaker.allows_call(self.now)
        ]
        choices = closed or backends
        sample = random.sample(choices, min(2, len(choices)))
        return min(sample, key=lambda backend: self.traffic[backend.address].in_flight)


def backend_status(
    backend: Backend, traffic: BackendTraffic, max_lag: float | None, now: float
) -> BackendStatus:
    """Return a snapshot of a backend, with its eligibility for searches limited to `max_lag`."""
    return BackendStatus(
        address=backend.address,
        role=backend.role,
        state=backend.state,
        eligibility=_eligibility(backend, traffic, max_lag, now),
        node_id=backend.node_id,
        zone=backend.zone,
        lag=backend.lag(now),
        is_lag_estimate=backend.freshness is not None and backend.freshness.is_estimate,
        in_flight=traffic.in_flight,
        problem=backend.problem,
        has_database=backend.has_database,
        database_set=backend.database_set,
    )


def _eligibility(
    backend: Backend, traffic: BackendTraffic, max_lag: float | None, now: float
) -> Eligibility:
    if backend.is_foreign:
        return Eligibility.FOREIGN
    if backend.state is not BackendState.SERVING:
        return Eligibility(backend.state.value)
    if backend.role is BackendRole.PRIMARY and backend.in_recovery:
        return Eligibility.STANDBY
    if not backend.has_database and not backend.has_cache:
        return Eligibility.NO_DATABASE
    if backend.role is BackendRole.REPLICA and is_stale(backend.freshness, max_lag, now):
        return Eligibility.UNKNOWN_LAG if backend.freshness is None else Eligibility.TOO_OLD
    return Eligibility.ELIGIBLE if traffic.breaker.allows_call(now) else Eligibility.EJECTED
