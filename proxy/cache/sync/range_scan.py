"""Divides a routine reconciliation into steps that are short enough not to starve polls."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable
from typing import Final

import asyncpg

from proxy.cache.clock import Clock
from proxy.cache.records import SplitRange
from proxy.cache.sync.reconciler import Reconciler
from proxy.cache.sync.source import SyncSource

# A comparison that takes longer is canceled, and retried with a smaller range.
TIMEOUT_SECONDS: Final = 1.0
SHRINK_FACTOR: Final = 8
# Ranges of this size have no timeout of their own, so that the scan always advances.
MIN_RANGE_SPLITS: Final = 10
# After a faster comparison, the size doubles.
FAST_SECONDS: Final = 0.25


class RangeScan:
    """Compares all indexes a range at a time, and adapts the ranges to the database's speed."""

    def __init__(
        self, source: SyncSource, reconciler: Reconciler, clock: Clock, max_range_size: int
    ) -> None:
        self._source = source
        self._reconciler = reconciler
        self._clock = clock
        self._max_size = max_range_size
        self._size = max_range_size
        self._index_uids: list[str] = []
        self._ranges: AsyncGenerator[SplitRange, None] = reconciler.ranges({})
        self._next_range: SplitRange | None = None

    @property
    def has_ranges(self) -> bool:
        """Whether any range remains to be compared."""
        return self._next_range is not None

    @property
    def is_database_slow(self) -> bool:
        """Whether even a fraction of the usual range size has recently exceeded the timeout."""
        return self._size < self._max_size // SHRINK_FACTOR

    async def start(self, index_uids: Iterable[str], start: str = "") -> None:
        """Begin a scan of these indexes, at split ID `start` of the first one in sort order."""
        self._index_uids = list(index_uids)
        split_counts = dict.fromkeys(self._index_uids, 0)
        self._ranges = self._reconciler.ranges(split_counts, self._size, start)
        self._next_range = await anext(self._ranges, None)

    async def step(self) -> set[str]:
        """Compare the next range in the open snapshot, and return the indexes that differ."""
        if self._next_range is None:
            return set()
        started_at = self._clock.monotonic()
        try:
            differing = await self._compare(self._next_range)
        except asyncpg.QueryCanceledError:
            if self._size <= MIN_RANGE_SPLITS:
                raise
            await self._resize(max(MIN_RANGE_SPLITS, self._size // SHRINK_FACTOR))
            return set()
        is_fast = self._clock.monotonic() - started_at < FAST_SECONDS
        self._next_range = await anext(self._ranges, None)
        if is_fast and self._size < self._max_size:
            await self._resize(min(self._max_size, 2 * self._size))
        return differing

    async def _compare(self, split_range: SplitRange) -> set[str]:
        if self._size <= MIN_RANGE_SPLITS:
            return await self._reconciler.compare_range(split_range)
        async with self._source.statement_timeout(TIMEOUT_SECONDS):
            return await self._reconciler.compare_range(split_range)

    async def _resize(self, size: int) -> None:
        """Divide the rest of the scan into ranges of another size."""
        self._size = size
        if (next_range := self._next_range) is not None:
            remaining = [uid for uid in self._index_uids if uid >= next_range.index_uids[0]]
            await self.start(remaining, next_range.start)
