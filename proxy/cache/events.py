"""Events reported by `Cache.verify`."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum, auto
from typing import TypeAlias


class DifferenceKind(StrEnum):
    """How a cached row differs from the database.

    Attributes:
        MISSING: The row is in the database but not in the cache.
        EXTRA: The row is in the cache but not in the database.
        ALTERED: The row is in both, with different contents.
    """

    MISSING = auto()
    EXTRA = auto()
    ALTERED = auto()


@dataclass(frozen=True, slots=True)
class RowDifference:
    """A row that differed from the database. `split_id` is None for a row of `indexes`."""

    kind: DifferenceKind
    index_uid: str
    split_id: str | None = None


@dataclass(frozen=True, slots=True)
class VerifyProgress:
    """The number of rows compared so far, and an estimate of the total."""

    checked_rows: int
    total_rows: int


VerifyEvent: TypeAlias = VerifyProgress | RowDifference
