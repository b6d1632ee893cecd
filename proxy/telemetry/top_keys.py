"""Approximate counts of the most frequent keys, in bounded memory."""

from __future__ import annotations

from typing import Final

# Keys come from requests, so their length is limited too. An index ID has at most 255 characters.
MAX_KEY_LENGTH: Final = 300


class TopKeys:
    """A Misra-Gries summary that evicts in batches, so `add` is usually one dictionary update.

    Counts are exact up to `capacity` distinct keys. Beyond that they are lower bounds, too low by
    at most `2 * total / capacity`, so a frequent key is never lost among many rare ones.
    """

    def __init__(self, capacity: int = 1024) -> None:
        self._capacity = capacity
        self._counts: dict[str, int] = {}

    def add(self, key: str) -> None:
        """Count one occurrence of `key`."""
        key = key[:MAX_KEY_LENGTH]
        self._counts[key] = self._counts.get(key, 0) + 1
        if len(self._counts) > self._capacity:
            self._evict()

    def drain(self) -> dict[str, int]:
        """Return the counts and reset them."""
        counts = self._counts
        self._counts = {}
        return counts

    def _evict(self) -> None:
        """Subtract the median from every count, which removes at least half of the keys."""
        median = sorted(self._counts.values())[len(self._counts) // 2]
        self._counts = {
            key: count - median for key, count in self._counts.items() if count > median
        }
