"""Derives the requirements that a backend must meet to serve a call."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from proxy.routing.consistency import Consistency, RequestHeaders
from proxy.routing.freshness import Freshness, lag_seconds
from proxy.routing.ranking import NO_LIMITS, LagLimits, lowest_limit
from proxy.rpcs import Rpc

# Read-your-writes holds as long as the database servers' clocks differ by less than this.
CLOCK_SKEW_MARGIN_SECONDS: Final = 0.5


@dataclass(frozen=True, slots=True)
class Requirements:
    """The conditions that a backend must meet to serve a call.

    Attributes:
        allows_replica: Whether a replica may serve the call.
        allows_cache: Whether a replica without a database may serve it.
        limits: The acceptable lag.
        consistency: The requested level, which is passed on to the backend.
        databases: The names in `proxy.databases` that the call needs, or empty if unknown.
    """

    allows_replica: bool = True
    allows_cache: bool = True
    limits: LagLimits = NO_LIMITS
    consistency: Consistency = Consistency.EVENTUAL
    databases: tuple[str, ...] = ()

    def lag_of(self, freshness: Freshness | None, now: float) -> float | None:
        """Return the lag in seconds to rank data by, or None if it is unknown to this call."""
        needs_measurement = self.consistency is Consistency.READ_YOUR_WRITES
        if needs_measurement and freshness is not None and freshness.is_estimate:
            return None
        return lag_seconds(freshness, now)


PRIMARY_ONLY: Final = Requirements(allows_replica=False, allows_cache=False)
_PRIMARY_REQUESTED: Final = replace(PRIMARY_ONLY, consistency=Consistency.PRIMARY)


def resolve_requirements(rpc: Rpc, headers: RequestHeaders, limits: LagLimits) -> Requirements:
    """Combine a call's request headers with the limits of the node or client that routes it."""
    if not rpc.is_read or not (rpc.is_stale_tolerant or headers.allow_replica):
        return PRIMARY_ONLY
    if headers.consistency is Consistency.PRIMARY:
        return _PRIMARY_REQUESTED
    if headers.consistency is Consistency.READ_YOUR_WRITES:
        if not headers.max_lag:
            return _PRIMARY_REQUESTED
        # The cache does not track deletes exactly.
        return Requirements(
            allows_cache=False,
            limits=limits.restricted_to(lowest_limit(headers.max_lag, limits.max_lag)),
            consistency=Consistency.READ_YOUR_WRITES,
        )
    return Requirements(allows_cache=rpc.is_cacheable, limits=limits.restricted_to(headers.max_lag))


def lag_limit_after_write(seconds_since_write: float) -> float:
    """Return the most lag with which a read still includes a write. Zero requires the primary."""
    return max(0.0, seconds_since_write - CLOCK_SKEW_MARGIN_SECONDS)
