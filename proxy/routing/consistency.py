"""How old an answer may be: consistency levels, WAL positions, and the metadata that carries them.

The `x-metastore-*` metadata is this project's own; Quickwit neither sends nor reads it. Times are
decimal seconds; a WAL position (LSN) has PostgreSQL's text form `X/Y`, two hexadecimal numbers of
32 bits; a flag is `true` or `false`, and an absent one is `false`.

Six reads go to replicas anyway. `x-metastore-allow-replica: true` opens the others to them:
`ListIndexStats`, `LastDeleteOpstamp`, `ListDeleteTasks`, `ListStaleSplits`, `ListShards`,
`GetIndexTemplate`, `FindIndexTemplateMatches` and `ListIndexTemplates`.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final

from proxy.errors import InvalidArgument
from proxy.rpcs import Rpc

# Metadata of answers.
SERVED_BY: Final = "x-metastore-served-by"  # the ID of the node that served the call
ROLE: Final = "x-metastore-role"
LAG: Final = "x-metastore-lag"  # upper bound of the age of the data, in seconds
ROUTE: Final = "x-metastore-route"  # `replica`, `primary`, `fallback` or `stale`
CACHE: Final = "x-metastore-cache"  # `true`: from the node's local copy, whose age is the lag
LSN: Final = "x-metastore-lsn"  # a position at or after everything that the call wrote or saw
PRIMARY: Final = "x-metastore-primary"  # in errors: the gRPC address of a primary

# Metadata of requests.
ALLOW_REPLICA: Final = "x-metastore-allow-replica"  # `true`: a replica may serve this read, too
MAX_LAG: Final = "x-metastore-max-lag"  # bound of the age of the answer, in seconds
MIN_LSN: Final = "x-metastore-min-lsn"  # a position that the database must have reached
CONSISTENCY: Final = "x-metastore-consistency"  # `eventual` or `primary`
WANT_LSN: Final = "x-metastore-want-lsn"  # `true`: the answer shall have `x-metastore-lsn`
FORWARDED: Final = "x-metastore-forwarded"  # the nodes that forwarded the call; prevents loops

_SECONDS: Final = re.compile(r"[0-9]{1,12}(\.[0-9]{0,12})?|\.[0-9]{1,12}")
_LSN: Final = re.compile(r"([0-9A-Fa-f]{1,8})/([0-9A-Fa-f]{1,8})")


class Consistency(StrEnum):
    """What a caller expects of its reads, beside a bound on the age of the data.

    EVENTUAL  any replica that serves
    SESSION   nothing older than what this client has written or seen
    PRIMARY   only the primary
    """

    EVENTUAL = "eventual"
    SESSION = "session"
    PRIMARY = "primary"


@dataclass(frozen=True, slots=True)
class RequestHeaders:
    """What the `x-metastore-*` metadata of a request asks for. `min_lsn` is a number."""

    max_lag: float | None = None
    min_lsn: int | None = None
    consistency: Consistency | None = None
    allow_replica: bool = False
    want_lsn: bool = False


NO_HEADERS: Final = RequestHeaders()


def read_headers(rpc: Rpc, metadata: Iterable[tuple[str, str | bytes]]) -> RequestHeaders:
    """Return what the metadata of a request asks for.

    `InvalidArgument` names the header of a value that does not parse or is given twice. Headers
    that do not concern the RPC are ignored, whatever they say.
    """
    found: dict[str, Any] = {}
    for key, raw in metadata:
        if key in _REQUEST_HEADERS and _concerns(key, rpc):
            field, parse, expected = _REQUEST_HEADERS[key]
            text = raw.decode("utf-8", "replace") if isinstance(raw, bytes) else raw
            value = parse(text.strip().lower())
            if value is None:
                raise InvalidArgument(f"metadata `{key}` must be {expected}, got {text[:64]!r}")
            if found.setdefault(field, value) != value:
                raise InvalidArgument(f"metadata `{key}` must be given once, got two values")
    return RequestHeaders(**found) if found else NO_HEADERS


def _concerns(header: str, rpc: Rpc) -> bool:
    if header == ALLOW_REPLICA:
        return rpc.is_read and not rpc.is_stale_tolerant
    return rpc.is_read or header == WANT_LSN


def parse_lag(text: str | None) -> float | None:
    """Return a lag, or a bound on it, in seconds; None if `text` is no such number."""
    return float(text) if text and _SECONDS.fullmatch(text) else None


def format_lag(lag: float) -> str:
    """Return a lag as metadata carries it, rounded up so that it stays an upper bound."""
    return f"{math.ceil(lag * 1000) / 1000:.3f}"


def parse_lsn(text: str) -> int | None:
    """Return a WAL position as a number; None if `text` is no position."""
    match = _LSN.fullmatch(text.strip())
    return None if match is None else (int(match[1], 16) << 32) | int(match[2], 16)


def format_lsn(lsn: int) -> str:
    """Return a WAL position as PostgreSQL writes it."""
    return f"{lsn >> 32:X}/{lsn & 0xFFFFFFFF:X}"


def format_seconds(seconds: float) -> str:
    """Return seconds as metadata carries them, rounded down so that a bound is kept.

    Infinity becomes 30 years.
    """
    return f"{math.floor(min(seconds, 1e9) * 1e6) / 1e6:.6f}".rstrip("0").rstrip(".")


_FLAGS: Final = {"true": True, "false": False}
# `session` is left out: only the client knows what it has seen.
_LEVELS: Final = {"eventual": Consistency.EVENTUAL, "primary": Consistency.PRIMARY}
# For each header: its field of `RequestHeaders`, a parser that returns None for a bad value, and
# what the error asks for.
_REQUEST_HEADERS: Final[dict[str, tuple[str, Callable[[str], object], str]]] = {
    MAX_LAG: ("max_lag", parse_lag, "seconds like `0.5`"),
    MIN_LSN: ("min_lsn", parse_lsn, "a WAL position like `16/B374D848`"),
    CONSISTENCY: ("consistency", _LEVELS.get, "`eventual` or `primary`"),
    ALLOW_REPLICA: ("allow_replica", _FLAGS.get, "`true` or `false`"),
    WANT_LSN: ("want_lsn", _FLAGS.get, "`true` or `false`"),
}
