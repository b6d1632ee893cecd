"""The state of a replica node's cache, as seen by health checks and monitoring."""

from __future__ import annotations

from enum import StrEnum, auto

import msgspec

from proxy.problems import Problem
from proxy.routing.freshness import Freshness, lag_seconds


class CacheState(StrEnum):
    """Whether a cache can serve reads.

    Attributes:
        LOADING: It has no usable contents yet, and is loading them or waiting for the database.
        AVAILABLE: It holds a consistent snapshot, which may be stale.
        UNAVAILABLE: It exceeds its size limit, or its file is locked or inaccessible.
    """

    LOADING = auto()
    AVAILABLE = auto()
    UNAVAILABLE = auto()


class CacheStatus(msgspec.Struct, frozen=True):
    """The state of a cache at one point in time.

    Attributes:
        problem: Why the cache is not available or cannot sync, or None if it is healthy.
        freshness: How recent the contents are, or None if unknown.
        size_bytes: Total size of the cache's files.
        max_size_bytes: Limit on `size_bytes`, or None for no limit.
        load_progress: Fraction of the initial load that is done, from 0 to 1.
        last_reconciliation: Unix time of the last completed reconciliation, if any.
        repaired_rows: Rows corrected by reconciliation or verification since the node started,
            excluding the initial load.
        is_syncing: Whether sync is connected to the database, and its latest step succeeded.
        is_waiting: Whether the database lacks indexes or splits that the cache has, or has been
            replaced and not checked yet. Its data then counts as older than the cache's.
    """

    state: CacheState = CacheState.LOADING
    problem: Problem | None = None
    freshness: Freshness | None = None
    index_count: int = 0
    split_count: int = 0
    size_bytes: int = 0
    max_size_bytes: int | None = None
    load_progress: float = 0.0
    last_reconciliation: float | None = None
    repaired_rows: int = 0
    is_syncing: bool = False
    is_waiting: bool = False

    @property
    def is_available(self) -> bool:
        """Whether the cache can serve reads, however stale."""
        return self.state is CacheState.AVAILABLE

    def lag(self, now: float) -> float | None:
        """Return the lag in seconds at monotonic time `now`, or None if it is unknown."""
        return lag_seconds(self.freshness, now)
