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

# The `ListSplitsQuery` that searchers send has any value for these keys.
_SEARCH_PARAMETERS: Final = ("index_uids", "time_range", "tags")
_UNBOUNDED: Final = {"start": "Unbounded", "end": "Unbounded"}
# It has exactly these values for other keys.
_SEARCH_CONSTANTS: Final[dict[str, object]] = {
    "split_states": ["Published"],
    "delete_opstamp": _UNBOUNDED,
    "update_timestamp": _UNBOUNDED,
    "create_timestamp": _UNBOUNDED,
    "mature": "Unbounded",
    "sort_by": "None",
    "node_id": None,
}
# Its remaining filters, including those that a newer Quickwit may add, are absent or empty.
_EMPTY_VALUES: Final[tuple[object, ...]] = (None, "", [], {})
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
    """Return whether a cache can serve a serialized request."""
    if rpc.request_type is not ListSplitsRequest:
        return rpc.is_cacheable
    try:
        return is_cacheable_list(ListSplitsRequest.FromString(request))
    except DecodeError:
        return False


def is_cacheable_list(request: ListSplitsRequest) -> bool:
    """Return whether a list selects published splits only by their indexes, time range and tags.

    Routers decide by this. It does not validate the query. A cache also checks for itself that it
    applies every filter.
    """
    # PostgreSQL rejects a NUL, whereas SQLite's JSON functions would truncate the string.
    if "\\u0000" in request.query_json:
        return False
    try:
        query = _decode_query(request.query_json)
        filters = {
            key: msgspec.json.decode(value)
            for key, value in query.items()
            if key not in _SEARCH_PARAMETERS
        }
    except (msgspec.DecodeError, RecursionError):
        return False
    if bytes(query.get("index_uids", b"null")) == b"null":
        return False
    constants = {key: filters.pop(key, None) for key in _SEARCH_CONSTANTS}
    are_others_empty = all(value in _EMPTY_VALUES for value in filters.values())
    return constants == _SEARCH_CONSTANTS and are_others_empty


def lag_limit_after_write(seconds_since_write: float) -> float:
    """Return the most lag with which a read still includes a write. Zero requires the primary."""
    return max(0.0, seconds_since_write - CLOCK_SKEW_MARGIN_SECONDS)
