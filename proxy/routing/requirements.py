"""Derives the requirements that a candidate must meet to serve a call."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

import msgspec
from google.protobuf.message import DecodeError

from proxy.proto.quickwit.metastore_pb2 import ListSplitsRequest
from proxy.routing.consistency import Consistency, RequestHeaders
from proxy.routing.freshness import Freshness, lag_seconds
from proxy.routing.ranking import NO_LIMITS, LagLimits, lowest_limit
from proxy.rpcs import Rpc

# Read-your-writes holds as long as the database servers' clocks differ by less than this.
CLOCK_SKEW_MARGIN_SECONDS: Final = 0.5

# How a `ListSplitsQuery` spells a filter that is not used.
_UNSET_FILTERS: Final[tuple[object, ...]] = (
    None,
    [],
    "None",
    "Unbounded",
    {"start": "Unbounded", "end": "Unbounded"},
)
_decode_query: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


@dataclass(frozen=True, slots=True)
class Requirements:
    """The conditions that a candidate must meet to serve a call.

    Attributes:
        allows_replica: Whether a replica may serve the call.
        allows_cache: Whether a cache may serve it.
        is_forwarded: Whether another node or client has selected this one, and has other choices.
        limits: The lag that the original caller and this node accept.
        expected_lag: The most lag in seconds for which the sender would have selected this node.
        consistency: The requested level, which is passed on to the backend.
        databases: The names in `proxy.databases` that the call needs, or None if unknown.
    """

    allows_replica: bool = True
    allows_cache: bool = True
    is_forwarded: bool = False
    limits: LagLimits = NO_LIMITS
    expected_lag: float | None = None
    consistency: Consistency = Consistency.EVENTUAL
    databases: tuple[str, ...] | None = None

    @property
    def ranking_limits(self) -> LagLimits:
        """The limits for selecting a candidate. Only a slow read may exceed `expected_lag`."""
        return self.limits.restricted_to(self.expected_lag)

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
        if not headers.hard_limit:
            return _PRIMARY_REQUESTED
        # The cache does not track deletes exactly.
        return Requirements(
            allows_cache=False,
            limits=limits.restricted_to(lowest_limit(headers.hard_limit, limits.preferred_lag)),
            consistency=Consistency.READ_YOUR_WRITES,
        )
    if headers.preferred_lag is not None:
        limits = replace(
            limits, preferred_lag=lowest_limit(limits.preferred_lag, headers.preferred_lag)
        )
    return Requirements(
        allows_cache=rpc.is_cacheable,
        limits=limits.restricted_to(headers.hard_limit),
    )


def is_cacheable(rpc: Rpc, request: bytes) -> bool:
    """Predict whether a cache can serve a serialized request, as `to_cache_query` decides."""
    if rpc.request_type is not ListSplitsRequest:
        return rpc.is_cacheable
    try:
        query = _decode_query(ListSplitsRequest.FromString(request).query_json)
        if bytes(query.pop("index_uids", b"null")) == b"null":
            return False
        filters = {
            key: msgspec.json.decode(value)
            for key, value in query.items()
            if key not in ("time_range", "tags")
        }
    except (DecodeError, msgspec.DecodeError, RecursionError):
        return False
    is_published = filters.pop("split_states", None) == ["Published"]
    return is_published and all(value in _UNSET_FILTERS for value in filters.values())


def lag_limit_after_write(seconds_since_write: float) -> float:
    """Return the most lag with which a read still includes a write. Zero requires the primary."""
    return max(0.0, seconds_since_write - CLOCK_SKEW_MARGIN_SECONDS)
