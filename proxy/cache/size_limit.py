"""The disk space limit that all caches of a node share."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from proxy.problems import Problem, ProblemCode

MAX_WAL_BYTES: Final = 32 * 1024 * 1024
# Write-ahead logs are kept within this fraction of the limit.
_WAL_FRACTION: Final = 1 / 8
# This comes well before 90%, above which a cache could no longer be rebuilt.
WARNING_FRACTION: Final = 0.8


class SizeLimit:
    """Tracks the size of open cache files against `proxy.cache.max_size`. Thread-safe.

    Space is first come, first served: the cache whose write exceeds the limit is discarded.

    Attributes:
        max_bytes: The limit on all files together.
        max_wal_bytes: The size at which each cache truncates its write-ahead log.
    """

    def __init__(self, max_bytes: int, cache_count: int = 1) -> None:
        self.max_bytes = max_bytes
        self.max_wal_bytes = min(MAX_WAL_BYTES, int(max_bytes * _WAL_FRACTION / cache_count))
        self._reserved_bytes: dict[Path, int] = {}

    @property
    def reserved_bytes(self) -> int:
        """The space that all files have reserved, which may exceed the limit."""
        # Each cache has its own writer thread, which must not resize the dictionary mid-iteration.
        return sum(self._reserved_bytes.copy().values())

    def warning(self, reusable_bytes: int) -> Problem | None:
        """Return the problem to report if a cache has little room left to grow.

        Args:
            reusable_bytes: The free space within its file, which other caches cannot use.
        """
        if self.reserved_bytes - reusable_bytes <= self.max_bytes * WARNING_FRACTION:
            return None
        detail = f"over {WARNING_FRACTION:.0%} of `proxy.cache.max_size` ({self.max_bytes:,} bytes)"
        return Problem(ProblemCode.CACHE_NEARLY_FULL, f"{detail} is in use")

    def reserve(self, path: Path, size_bytes: int) -> None:
        """Set the space that a file needs, including its write-ahead log."""
        self._reserved_bytes[path] = size_bytes

    def release(self, path: Path) -> None:
        """Stop counting a file."""
        self._reserved_bytes.pop(path, None)
