"""Consistency levels and the `x-metastore-*` gRPC metadata that carries them.

This metadata is our extension; Quickwit neither sends nor reads it. Durations are decimal seconds.
WAL positions (LSNs) use PostgreSQL's `X/Y` notation, two 32-bit hexadecimal numbers. Flags are
`true` or `false` and default to `false`.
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
LAG: Final = "x-metastore-lag"  # upper bound on the staleness of the data
ROUTE: Final = "x-metastore-route"  # `replica`, `primary`, `fallback` or `stale`
CACHE: Final = "x-metastore-cache"  # `true` if served from the cache; LAG is then the cache's
LSN: Final = "x-metastore-lsn"  # a position that covers everything the call read or wrote
PRIMARY: Final = "x-metastore-primary"  # in errors: the gRPC address of a primary node

# Request metadata; see `RequestHeaders`
ALLOW_REPLICA: Final = "x-metastore-allow-replica"
MAX_LAG: Final = "x-metastore-max-lag"
MIN_LSN: Final = "x-metastore-min-lsn"
CONSISTENCY: Final = "x-metastore-consistency"
WANT_LSN: Final = "x-metastore-want-lsn"
FORWARDED: Final = "x-metastore-forwarded"  # the nodes that forwarded the call, to detect loops

_SECONDS_PATTERN: Final = re.compile(r"[0-9]{1,12}(\.[0-9]{0,12})?|\.[0-9]{1,12}")
_LSN_PATTERN: Final = re.compile(r"([0-9A-Fa-f]{1,8})/([0-9A-Fa-f]{1,8})")
# About 30 years. Sent in place of larger limits, including infinity.
_MAX_SECONDS: Final = 1e9


class Consistency(StrEnum):
    """The consistency level of a read. It applies in addition to any lag limit.

    Attributes:
        EVENTUAL: Any healthy replica may serve the read.
        SESSION: The read reflects everything this client has written or read before.
        PRIMARY: Only the primary may serve the read.
    """

    EVENTUAL = "eventual"
    SESSION = "session"
    PRIMARY = "primary"


@dataclass(frozen=True, slots=True)
class RequestHeaders:
    """The parsed `x-metastore-*` metadata of a request.

    Attributes:
        max_lag: Maximum staleness of the response, in seconds.
        min_lsn: A WAL position that the database must have reached.
        consistency: `EVENTUAL` or `PRIMARY`.
        allow_replica: Whether a replica may serve a read that normally requires the primary.
        want_lsn: Whether the response should include `x-metastore-lsn`.
    """

    max_lag: float | None = None
    min_lsn: int | None = None
    consistency: Consistency | None = None
    allow_replica: bool = False
    want_lsn: bool = False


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
    return rpc.is_read or header == WANT_LSN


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


def parse_lsn(text: str) -> int | None:
    """Parse a WAL position. Return None if it is malformed."""
    match = _LSN_PATTERN.fullmatch(text.strip())
    if match is None:
        return None
    return (int(match[1], 16) << 32) | int(match[2], 16)


def format_lsn(lsn: int) -> str:
    """Format a WAL position in PostgreSQL's notation."""
    return f"{lsn >> 32:X}/{lsn & 0xFFFFFFFF:X}"


class _HeaderFormat(NamedTuple):
    field: str  # the attribute of `RequestHeaders`
    parse: Callable[[str], object]  # returns None for an invalid value
    expected: str  # describes valid values in error messages


_FLAGS: Final = {"true": True, "false": False}
# `session` is not valid in metadata, because only the client knows what it has seen.
_LEVELS: Final = {"eventual": Consistency.EVENTUAL, "primary": Consistency.PRIMARY}
_REQUEST_HEADERS: Final = {
    MAX_LAG: _HeaderFormat("max_lag", parse_lag, "a number of seconds such as `0.5`"),
    MIN_LSN: _HeaderFormat("min_lsn", parse_lsn, "a WAL position such as `16/B374D848`"),
    CONSISTENCY: _HeaderFormat("consistency", _LEVELS.get, "`eventual` or `primary`"),
    ALLOW_REPLICA: _HeaderFormat("allow_replica", _FLAGS.get, "`true` or `false`"),
    WANT_LSN: _HeaderFormat("want_lsn", _FLAGS.get, "`true` or `false`"),
}
