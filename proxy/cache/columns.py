"""Encoding of the columns by which cached splits are searched."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

import msgspec

# Longer tag lists are read from the split's document instead of being stored again.
MAX_INDEXED_TAGS_LENGTH: Final = 256
# Rounding up a longer duration would overflow SQLite's 64-bit integers.
_MAX_FINITE_DURATION_SECONDS: Final = 2**62 - 1


@dataclass(frozen=True, slots=True)
class SearchColumns:
    """The values that the `splits_by_time` index holds for one split.

    Attributes:
        max_duration: The length of the time range, rounded up to a power of two. A split that
            overlaps a time window ends at most this long after the window, which gives the index
            scan an upper bound.
        range_start: Start of the time range in Unix seconds, or negative infinity.
        range_end: End of the time range in Unix seconds, or infinity.
        tags: The result of `encode_tags`, or None if the document contains the same text.
    """

    max_duration: float
    range_start: float
    range_end: float
    tags: str | None


def search_columns(
    start: int | None, end: int | None, tags: Iterable[object], document: bytes | None
) -> SearchColumns:
    """Compute the search columns of a split.

    Args:
        start: PostgreSQL's `time_range_start` column.
        end: PostgreSQL's `time_range_end` column.
        tags: PostgreSQL's `tags` column. Elements other than strings are ignored.
        document: The rendered split, or None if the row is malformed.
    """
    range_start = -math.inf if start is None else start
    range_end = math.inf if end is None else end
    duration = max(0, range_end - range_start)
    max_duration = math.inf
    if duration <= _MAX_FINITE_DURATION_SECONDS:
        max_duration = 1 << int(duration).bit_length()

    valid_tags = [tag for tag in tags if isinstance(tag, str)]
    encoded_tags = encode_tags(valid_tags)
    if len(encoded_tags) > MAX_INDEXED_TAGS_LENGTH and document and _has_tags(document, valid_tags):
        return SearchColumns(max_duration, range_start, range_end, tags=None)
    return SearchColumns(max_duration, range_start, range_end, encoded_tags)


def encode_tags(tags: list[str]) -> str:
    """Encode tags as a JSON array in which quotation marks occur only as string delimiters.

    This allows queries to find a tag with a substring search, without parsing the array.
    """
    encoded = msgspec.json.encode(tags).decode()
    # Escaped backslashes go first, because one can precede a closing quotation mark.
    return encoded.replace(r"\\", r"\u005c").replace(r"\"", r"\u0022")


def _has_tags(document: bytes, tags: list[str]) -> bool:
    """Return whether a document lists exactly these tags, each encoded as by `encode_tags`."""
    try:
        members = msgspec.json.decode(document, type=dict[str, msgspec.Raw])
        document_tags = msgspec.json.decode(members["tags"], type=list[str])
    except (msgspec.DecodeError, KeyError, RecursionError):
        return False
    minified = msgspec.json.format(members["tags"], indent=-1).decode()
    return set(document_tags) == set(tags) and minified == encode_tags(document_tags)
