"""Consistency levels and the `x-metastore-*` gRPC metadata that carries them.

This metadata is our extension; Quickwit neither sends nor reads it. Durations are decimal seconds.
Flags are `true` or `false` and default to `false`.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final, NamedTuple

from proxy.errors import InvalidArgument
from proxy.rpcs import Rpc

# Response metadata
SERVED_BY: Final = "x-metastore-served-by"  # ID of the node that served the call
ROLE: Final = "x-metastore-role"  # role of that node
LAG: Final = "x-metastore-lag"  # the age of the data
LAG_SOURCE: Final = "x-metastore-lag-source"  # `heartbeat`, `primary` or `estimate`
ROUTE: Final = "x-metastore-route"  # `replica`, `primary`, `fallback` or `stale`
CACHE: Final = "x-metastore-cache"  # `true` if served from the cache; LAG is then the cache's
PRIMARY: Final = "x-metastore-primary"  # in errors: the gRPC address of a primary node
NOT_STARTED: Final = "x-metastore-not-started"  # in errors: `true` if a write reached no database
OVERLOADED: Final = "x-metastore-overloaded"  # in errors: `true` if the node is healthy, but full

# Request metadata; see `RequestHeaders`
ALLOW_REPLICA: Final = "x-metastore-allow-replica"
MAX_LAG: Final = "x-metastore-max-lag"
PREFERRED_LAG: Final = "x-metastore-preferred-lag"
CONSISTENCY: Final = "x-metastore-consistency"
FORWARDED: Final = "x-metastore-forwarded"  # the nodes that forwarded the call, to detect loops
# The value of `FORWARDED` on a call that comes straight from a client.
CLIENT_HOP: Final = "client"
# The start of the routing client's `user-agent`.
USER_AGENT: Final = "metastore-proxy"

_SECONDS_PATTERN: Final = re.compile(r"[0-9]{1,12}(\.[0-9]{0,12})?|\.[0-9]{1,12}")
# About 30 years. Sent in place of larger limits, including infinity.
_MAX_SECONDS: Final = 1e9


class Route(StrEnum):
    """Why a backend was selected. Reported to callers as `x-metastore-route`."""

    REPLICA = "replica"
    PRIMARY = "primary"
    FALLBACK = "fallback"
    STALE = "stale"


class Consistency(StrEnum):
    """The consistency level of a read. It applies in addition to any lag limit.

    Attributes:
        EVENTUAL: Any healthy replica may serve the read.
        READ_YOUR_WRITES: The read reflects everything this client has written. A replica node
            serves it only from a database whose measured lag is less than the age of the write.
        PRIMARY: Only the primary may serve the read.
    """

    EVENTUAL = "eventual"
    READ_YOUR_WRITES = "read_your_writes"
    PRIMARY = "primary"


@dataclass(frozen=True, slots=True)
class RequestHeaders:
    """The parsed `x-metastore-*` metadata of a request.

    Attributes:
        hard_limit: The most lag in seconds, from `x-metastore-max-lag`. It is never exceeded.
        consistency: The requested level, if any.
        allow_replica: Whether a replica may serve a read that normally requires the primary.
        preferred_lag: Lowers `proxy.max_lag` for this call. It yields to `proxy.serve_stale`. On a
            forwarded call, it is `Requirements.expected_lag`.
    """

    hard_limit: float | None = None
    consistency: Consistency | None = None
    allow_replica: bool = False
    preferred_lag: float | None = None


NO_HEADERS: Final = RequestHeaders()


def read_headers(rpc: Rpc, metadata: Iterable[tuple[str, str | bytes]]) -> RequestHeaders:
    """Parse request metadata, ignoring headers that do not apply to `rpc`.

    Raises:
        InvalidArgument: A header is malformed or has conflicting values.
    """
    fields: dict[str, Any] = {}
    for key, raw in metadata:
        header = _REQUEST_HEADERS.get(key)
        if header is None or not _applies_to(key, rpc):
            continue
        text = raw.decode("utf-8", "replace") if isinstance(raw, bytes) else raw
        value = header.parse(text.strip().lower())
        if value is None:
            raise InvalidArgument(f"metadata `{key}` must be {header.expected}, got {text[:64]!r}")
        if fields.setdefault(header.field, value) != value:
            raise InvalidArgument(f"metadata `{key}` has conflicting values")
    return RequestHeaders(**fields) if fields else NO_HEADERS


def _applies_to(header: str, rpc: Rpc) -> bool:
    if header == ALLOW_REPLICA:
        return rpc.is_read and not rpc.is_stale_tolerant
    return rpc.is_read


def parse_lag(text: str | None) -> float | None:
    """Parse a lag or lag limit in seconds. Return None if it is missing or malformed."""
    return float(text) if text and _SECONDS_PATTERN.fullmatch(text) else None


def format_lag(lag: float) -> str:
    """Format a lag, rounding up so that it remains an upper bound."""
    return f"{math.ceil(lag * 1000) / 1000:.3f}"


def format_max_lag(max_lag: float) -> str:
    """Format a lag limit, rounding down so that it is never relaxed."""
    microseconds = math.floor(min(max_lag, _MAX_SECONDS) * 1e6)
    return f"{microseconds / 1e6:.6f}".rstrip("0").rstrip(".")


class _HeaderFormat(NamedTuple):
    field: str  # the attribute of `RequestHeaders`
    parse: Callable[[str], object]  # returns None for an invalid value
    expected: str  # describes valid values in error messages


_FLAGS: Final = {"true": True, "false": False}
_LEVELS: Final = {level.value: level for level in Consistency}
_REQUEST_HEADERS: Final = {
    MAX_LAG: _HeaderFormat("hard_limit", parse_lag, "a number of seconds such as `0.5`"),
    PREFERRED_LAG: _HeaderFormat("preferred_lag", parse_lag, "a number of seconds such as `0.5`"),
    CONSISTENCY: _HeaderFormat(
        "consistency", _LEVELS.get, "`eventual`, `read_your_writes` or `primary`"
    ),
    ALLOW_REPLICA: _HeaderFormat("allow_replica", _FLAGS.get, "`true` or `false`"),
}
