"""Converts the arguments of the client's methods into Quickwit's request formats."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import Final, Literal, TypeAlias

Timestamp: TypeAlias = int | datetime
SortBy: TypeAlias = Literal["IndexUid", "Staleness", "MaturityTimestamp"]
OneOrMore: TypeAlias = str | Iterable[str]

_UNBOUNDED_RANGE: Final = {"start": "Unbounded", "end": "Unbounded"}


def string_list(*arguments: OneOrMore) -> list[str]:
    """Flatten arguments into a list, treating a string as one item rather than as characters."""
    items = []
    for argument in arguments:
        if isinstance(argument, str):
            items.append(argument)
        else:
            items.extend(argument)
    return items


def split_query(
    states: OneOrMore = (),
    time_range: Sequence[Timestamp | None] = (None, None),
    tags: OneOrMore = (),
    *,
    node_id: str | None = None,
    limit: int | None = None,
    sort_by: SortBy | None = None,
) -> dict[str, object]:
    """Build the JSON query of a `ListSplits` request. See `MetastoreClient.list_splits`."""
    # Quickwit's nodes require these keys even if they filter nothing.
    query: dict[str, object] = {
        "split_states": string_list(states),
        "time_range": _time_bounds(time_range),
        "delete_opstamp": _UNBOUNDED_RANGE,
        "update_timestamp": _UNBOUNDED_RANGE,
        "create_timestamp": _UNBOUNDED_RANGE,
        "mature": "Unbounded",
        "sort_by": sort_by or "None",
    }
    if required_tags := string_list(tags):
        query["tags"] = {
            "And": [{"Tag": {"is_present": True, "tag": tag}} for tag in required_tags]
        }
    if node_id is not None:
        query["node_id"] = node_id
    if limit is not None:
        query["limit"] = limit
    return query


def _time_bounds(time_range: Sequence[Timestamp | None]) -> dict[str, object]:
    """Return the half-open range, widened to whole seconds."""
    try:
        start, end = time_range
        return {
            "start": "Unbounded" if start is None else {"Included": math.floor(_seconds(start))},
            "end": "Unbounded" if end is None else {"Excluded": math.ceil(_seconds(end))},
        }
    except (TypeError, ValueError):
        raise TypeError(
            "`time_range` must be a (start, end) pair of Unix seconds, datetimes or None, "
            f"got {time_range!r}"
        ) from None


def _seconds(timestamp: Timestamp) -> float:
    return timestamp.timestamp() if isinstance(timestamp, datetime) else timestamp
