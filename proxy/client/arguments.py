"""Validates the arguments of the client's methods, and converts them to Quickwit's formats.

Every function raises `InvalidArgument` with the argument's name if a value is invalid.
"""

from __future__ import annotations

import math
import re
import reprlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import datetime
from typing import Final, Literal, TypeAlias, get_args

from proxy import ids
from proxy.client.models import Index, SplitState
from proxy.errors import InvalidArgument
from proxy.rpcs import METADATA_KEY, METADATA_TEXT, Metadata

Timestamp: TypeAlias = int | datetime
SortBy: TypeAlias = Literal["IndexUid", "Staleness", "MaturityTimestamp"]
OneOrMore: TypeAlias = str | Iterable[str]
# An index ID, an index UID, or the result of an earlier call.
IndexLike: TypeAlias = str | Index

_UNBOUNDED_RANGE: Final = {"start": "Unbounded", "end": "Unbounded"}
_MAX_INTEGER: Final = 2**63 - 1
# Unix milliseconds, microseconds and nanoseconds. A larger number stands for an open end.
_SUBSECOND_TIMESTAMPS: Final = range(10**12, 2**62)
# PostgreSQL cannot store a NUL, and UTF-8 cannot encode a surrogate.
_UNSENDABLE_CHARACTER: Final = re.compile(r"[\x00\ud800-\udfff]")
# Quickwit rejects an empty list of patterns, so an empty selection uses these.
_NO_INDEXES: Final = ("none", "-none")


def string_list(*arguments: OneOrMore) -> list[str]:
    """Flatten arguments into a list, treating a string as one item rather than as characters."""
    return [str(item) for argument in arguments for item in _items(argument)]


def index_key(index: IndexLike) -> str:
    """Return the ID or UID by which to look up an index. Only a UID contains a colon."""
    if isinstance(index, Index):
        return index.uid
    if not isinstance(index, str):
        raise _invalid("index", "an index ID, a UID or an `Index`", index)
    if problem := ids.identifier_problem("index", ids.index_id_of(index)):
        raise InvalidArgument(problem)
    if ":" in index:
        try:
            ids.index_uid_message(index)
        except ValueError:
            raise _invalid("index", "an index ID or `<ID>:<ULID>`", index) from None
    return index


def index_patterns(*arguments: str | Index | Iterable[str | Index]) -> list[str]:
    """Return the patterns for a `ListIndexesMetadata` request.

    All indexes match if there are no arguments, and none match an empty collection.
    """
    if not arguments:
        return ["*"]
    patterns = [
        item.id if isinstance(item, Index) else _text("patterns", item)
        for argument in arguments
        for item in _items(argument)
    ]
    for pattern in patterns:
        if problem := ids.index_pattern_problem(pattern.removeprefix("-")):
            raise InvalidArgument(problem)
    if patterns and all(pattern.startswith("-") for pattern in patterns):
        raise InvalidArgument("`patterns` has only exclusions: add `*` to list all other indexes")
    return patterns or list(_NO_INDEXES)


def request_metadata(metadata: object) -> Metadata:
    """Return gRPC metadata with lowercase keys, given pairs, a mapping or None."""
    if metadata is None:
        return ()
    pairs = metadata.items() if isinstance(metadata, Mapping) else metadata
    # Values can be credentials, so no error shows them.
    if not isinstance(pairs, Collection) or not all(map(_is_pair, pairs)):
        raise InvalidArgument("option `metadata` must be a list of (key, value) pairs, or a dict")
    return [_metadata_pair(key, value) for key, value in pairs]


def _is_pair(item: object) -> bool:
    return isinstance(item, tuple | list) and len(item) == 2


def _metadata_pair(key: object, value: object) -> tuple[str, str | bytes]:
    if not isinstance(key, str) or not METADATA_KEY.fullmatch(key):
        raise _invalid("metadata", "keyed by ASCII letters, digits, `-`, `_` and `.`", key)
    key = key.lower()
    if key.endswith("-bin"):
        if not isinstance(value, bytes):
            raise InvalidArgument(f"metadata `{key}` must be bytes, because it ends with `-bin`")
        return key, value
    text = value.decode("latin-1") if isinstance(value, bytes) else value
    if not isinstance(text, str) or not METADATA_TEXT.fullmatch(text):
        raise InvalidArgument(
            f"metadata `{key}` must be a printable ASCII string: convert it, or send it as bytes "
            f"with the key `{key}-bin`"
        )
    return key, text


def unsigned(name: str, value: object) -> int:
    """Return a count or sequence number."""
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= _MAX_INTEGER:
        raise _invalid(name, "an integer from 0 to 2**63 - 1", value)
    return value


def split_query(
    states: OneOrMore | None = None,
    time_range: Sequence[Timestamp | None] = (None, None),
    tags: OneOrMore | None = None,
    *,
    node_id: str | None = None,
    limit: int | None = None,
    sort_by: SortBy | None = None,
) -> dict[str, object]:
    """Build the JSON query of a `ListSplits` request. See `MetastoreClient.list_splits`."""
    # Quickwit's nodes require these keys even if they filter nothing.
    query: dict[str, object] = {
        "split_states": [
            _choice("states", state, SplitState) for state in _filter("states", states)
        ],
        "time_range": _time_bounds(time_range),
        "delete_opstamp": _UNBOUNDED_RANGE,
        "update_timestamp": _UNBOUNDED_RANGE,
        "create_timestamp": _UNBOUNDED_RANGE,
        "mature": "Unbounded",
        "sort_by": "None" if sort_by is None else _choice("sort_by", sort_by, SortBy),
    }
    if required_tags := [_text("tags", tag) for tag in _filter("tags", tags)]:
        query["tags"] = {
            "And": [{"Tag": {"is_present": True, "tag": tag}} for tag in required_tags]
        }
    if node_id is not None:
        query["node_id"] = _text("node_id", node_id)
    if limit is not None:
        query["limit"] = unsigned("limit", limit)
    return query


def _items(argument: object) -> list[object]:
    """Return the items of a collection, or any other value as the only item."""
    if isinstance(argument, Iterable) and not isinstance(argument, str | bytes | Mapping):
        return list(argument)
    return [argument]


def _filter(name: str, argument: object) -> list[object]:
    """Return the values of an optional filter. To Quickwit, an empty one matches every split."""
    if argument is None:
        return []
    if not (items := _items(argument)):
        raise InvalidArgument(f"`{name}` is empty: pass at least one value, or None for no filter")
    return items


def _text(name: str, value: object) -> str:
    if not isinstance(value, str):
        raise _invalid(name, "given as strings", value)
    if _UNSENDABLE_CHARACTER.search(value):
        raise _invalid(name, "Unicode text without NUL characters", value)
    return value


def _choice(name: str, value: object, literal_type: object) -> object:
    choices = get_args(literal_type)
    if value not in choices:
        raise _invalid(name, f"one of {', '.join(map(repr, choices))}", value)
    return value


def _time_bounds(time_range: Sequence[Timestamp | None]) -> dict[str, object]:
    """Return the half-open range, widened to whole seconds."""
    try:
        start, end = time_range
        if start is not None and end is not None and _seconds(start) > _seconds(end):
            raise _invalid("time_range", "a pair whose start is not after its end", time_range)
        return {
            "start": "Unbounded" if start is None else {"Included": math.floor(_seconds(start))},
            "end": "Unbounded" if end is None else {"Excluded": math.ceil(_seconds(end))},
        }
    except (TypeError, ValueError):
        expected = "a (start, end) pair of Unix seconds, datetimes or None"
        raise _invalid("time_range", expected, time_range) from None


def _seconds(timestamp: Timestamp) -> float:
    seconds = timestamp.timestamp() if isinstance(timestamp, datetime) else timestamp
    if abs(seconds) > _MAX_INTEGER:
        raise ValueError("the timestamp is out of range")
    if int(seconds) in _SUBSECOND_TIMESTAMPS:
        raise _invalid("time_range", "in Unix seconds, not in a smaller unit", timestamp)
    return seconds


def _invalid(name: str, expected: str, value: object) -> InvalidArgument:
    return InvalidArgument(f"`{name}` must be {expected}, got {reprlib.repr(value)}")
