"""What a database has lost, in enough detail to resend the documents."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from enum import StrEnum, auto
from itertools import compress, groupby
from operator import attrgetter
from typing import Final

import msgspec

from proxy.ids import MAX_IDENTIFIER_CHARS, index_id_of
from proxy.problems import ProblemTable

MAX_SHOWN_INDEXES: Final = 5
MAX_SHOWN_SOURCES: Final = 3
INFLATION_WARNING: Final = (
    "this late count can include splits that were merged, so prefer any earlier one in the log"
)
_COLUMNS: Final = ("index", "lost documents", "timestamps from", "before", "sources", "note")
# By default, Quickwit's janitor deletes a replaced split after 32 minutes, shortly after this.
# The split then looks like a lost one, and a restore brings it back without its file.
JANITOR_GRACE_SECONDS: Final = 30 * 60
_UNIX_EPOCH: Final = datetime(1970, 1, 1)  # noqa: DTZ001


class IndexState(StrEnum):
    """Whether a database has an index of a saved cache.

    Attributes:
        RECREATED: It has another index of the same ID instead.
    """

    PRESENT = auto()
    MISSING = auto()
    RECREATED = auto()


class TimeRange(msgspec.Struct, frozen=True):
    """Unix seconds from `start` up to but excluding `end`, as in Quickwit's search API."""

    start: int
    end: int


class MissingSplits(msgspec.Struct, frozen=True, kw_only=True):
    """Either the certainly lost splits of one index, or its other missing splits.

    Attributes:
        is_certain: Whether the database cannot have the documents in other splits.
        unreadable_splits: Those with malformed metadata, which `documents` and `sources` omit.
        sources: Source IDs, sorted. A merged split has the same source as its inputs.
        has_more_sources: Whether `sources` has been cut short.
        timestamps: Covers every document, except those of `untimed_splits`.
        untimed_splits: Those without a time range, as in an index without a timestamp field.
        published: When the `untimed_splits` were published, if known.
    """

    index_uid: str
    index_state: IndexState
    is_certain: bool
    splits: int = 0
    documents: int = 0
    unreadable_splits: int = 0
    sources: tuple[str, ...] = ()
    has_more_sources: bool = False
    timestamps: TimeRange | None = None
    untimed_splits: int = 0
    published: TimeRange | None = None


class LossDetails(msgspec.Struct, frozen=True):
    """The part of a count that the status shows below its totals.

    Attributes:
        worst: The missing splits of the indexes that have lost the most.
        other_indexes: The number of further affected indexes.
        may_be_inflated: Whether the janitor may have deleted splits that were never lost.
    """

    worst: tuple[MissingSplits, ...] = ()
    other_indexes: int = 0
    may_be_inflated: bool = False

    def to_table(self) -> ProblemTable | None:
        """Return one row per index, without any column that is empty."""
        by_index = groupby(self.worst, attrgetter("index_uid"))
        rows = [
            _to_row(list(entries), may_be_inflated=self.may_be_inflated) for _, entries in by_index
        ]
        if not rows:
            return None
        notes = _note_other_indexes(self.other_indexes)
        if self.may_be_inflated:
            notes += (INFLATION_WARNING,)
        is_used = [any(cells) for cells in zip(*rows, strict=True)]
        columns, *shown = (tuple(compress(row, is_used)) for row in (_COLUMNS, *rows))
        return ProblemTable(columns, tuple(shown), notes)


def tabulate_losses(documents: Counter[str]) -> ProblemTable:
    """Return the table for a loss of which only the count of each index ID is known."""
    worst = documents.most_common(MAX_SHOWN_INDEXES)
    rows = tuple((index_id, f"{count:,}") for index_id, count in worst)
    return ProblemTable(_COLUMNS[:2], rows, _note_other_indexes(len(documents) - len(rows)))


def _note_other_indexes(count: int) -> tuple[str, ...]:
    return (f"and {count:,} more index(es), which the log lists",) if count else ()


def _to_row(entries: Sequence[MissingSplits], *, may_be_inflated: bool) -> tuple[str, ...]:
    """Combine the certain and the possible loss of one index."""
    least = sum(entry.documents for entry in entries if entry.is_certain and not may_be_inflated)
    most = sum(entry.documents for entry in entries)
    documents = f"{most:,}" if least == most else f"{least:,} to {most:,}"
    timestamps = _format_span([entry.timestamps for entry in entries])
    names = sorted({name for entry in entries for name in entry.sources})
    sources = [name[:MAX_IDENTIFIER_CHARS] for name in names[:MAX_SHOWN_SOURCES]]
    if len(names) > MAX_SHOWN_SOURCES:
        sources.append("...")
    index_id = index_id_of(entries[0].index_uid)
    return index_id, documents, *timestamps, ", ".join(sources), "; ".join(_remarks(entries))


def _remarks(entries: Sequence[MissingSplits]) -> Iterator[str]:
    if entries[0].index_state is not IndexState.PRESENT:
        yield f"index {entries[0].index_state}"
    if untimed := sum(entry.untimed_splits for entry in entries):
        start, end = _format_span([entry.published for entry in entries])
        published = f", published from {start} to {end}" if start else ""
        yield f"{untimed:,} split(s) without timestamps{published}"
    if unreadable := sum(entry.unreadable_splits for entry in entries):
        yield f"omits {unreadable:,} malformed split(s)"


def _format_span(ranges: Sequence[TimeRange | None]) -> tuple[str, str]:
    """Return the start and the end of a range that covers the others, or two empty strings."""
    known = [item for item in ranges if item is not None]
    if not known:
        return "", ""
    start = min(item.start for item in known)
    end = max(item.end for item in known)
    return format_timestamp(start), format_timestamp(end)


def format_timestamp(seconds: int) -> str:
    """Format a Unix time in UTC, or as a number if it is outside the years 1 to 9999.

    >>> format_timestamp(-1), format_timestamp(2**62)
    ('1969-12-31T23:59:59Z', '4611686018427387904')
    """
    try:
        return f"{(_UNIX_EPOCH + timedelta(seconds=seconds)).isoformat()}Z"
    except OverflowError:
        return str(seconds)
