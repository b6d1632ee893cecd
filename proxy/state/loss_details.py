"""What a database lacks of a saved cache, in enough detail to resend the documents."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta
from enum import StrEnum, auto
from typing import Final

import msgspec

MAX_SHOWN_SOURCES: Final = 3
INFLATION_WARNING: Final = (
    "this count was made late, so it can include splits that Quickwit has since replaced and "
    "deleted. Before you resend documents, compare it with any earlier count in the log"
)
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

    def describe(self, name: str) -> str:
        """Return the range as an inequality, which leaves no doubt about its ends."""
        return f"{format_timestamp(self.start)} <= {name} < {format_timestamp(self.end)}"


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

    def describe(self) -> str:
        """Return one line for the status. The sources come last, where a long line is cut."""
        subject = f"index `{self.index_uid}`"
        if self.index_state is IndexState.MISSING:
            subject += " is missing, and"
        elif self.index_state is IndexState.RECREATED:
            subject += " has been replaced by a new index of that name, and"
        return f"{subject} {'; '.join(self._clauses())}"

    def _clauses(self) -> Iterator[str]:
        size = f"{self.documents:,} document(s) in {self.splits:,} split(s)"
        if self.is_certain:
            yield f"has lost {size}"
        else:
            yield f"may have lost some of {size} that may have replaced others"
        if self.timestamps is not None:
            yield self.timestamps.describe("timestamp")
        if self.untimed_splits:
            clause = f"{self.untimed_splits:,} split(s) have no timestamps"
            if self.published is not None:
                published = self.published.describe("publish time")
                clause += f", and {published}, but their documents arrived earlier"
            yield clause
        if self.unreadable_splits:
            yield f"the count omits {self.unreadable_splits:,} split(s) with malformed metadata"
        if self.sources:
            clause = "from " + ", ".join(f"`{name}`" for name in self.sources[:MAX_SHOWN_SOURCES])
            if len(self.sources) > MAX_SHOWN_SOURCES:
                clause += " and other sources"
            yield clause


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

    def lines(self) -> Iterator[str]:
        """Yield the lines for the status."""
        if self.may_be_inflated:
            yield INFLATION_WARNING
        for splits in self.worst:
            yield splits.describe()
        if self.other_indexes:
            yield f"{self.other_indexes:,} more index(es) are affected, and the log lists them all"


def format_timestamp(seconds: int) -> str:
    """Format a Unix time in UTC, or as a number if it is outside the years 1 to 9999.

    >>> format_timestamp(-1), format_timestamp(2**62)
    ('1969-12-31T23:59:59Z', '4611686018427387904')
    """
    try:
        return f"{(_UNIX_EPOCH + timedelta(seconds=seconds)).isoformat()}Z"
    except OverflowError:
        return str(seconds)
