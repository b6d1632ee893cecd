"""The disk space limit that all caches of a node share."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from proxy.problems import Problem, ProblemCode

MAX_WAL_BYTES: Final = 32 * 1024 * 1024
# Write-ahead logs are kept within this fraction of the limit.
_WAL_FRACTION: Final = 1 / 8
# An initial load must leave some headroom, or a cache near its limit would be rebuilt repeatedly.
INITIAL_LOAD_FRACTION: Final = 0.9
# With saved caches, this comes well before the point at which a cache could no longer be rebuilt.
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
        # Only for open caches, and not for saved caches.
        self._content_bytes: dict[Path, int] = {}

    @property
    def reserved_bytes(self) -> int:
        """The space that all files have reserved, which may exceed the limit."""
        # Each cache has its own writer thread, which must not resize the dictionary mid-iteration.
        return sum(self._reserved_bytes.copy().values())

    def warning(self, reusable_bytes: int, free_bytes: int) -> Problem | None:
        """Return the problem to report if a cache has little room to grow, or to be replaced.

        After a loss of data, a node keeps each cache's file and loads a second one. Files that it
        has already saved count as that room, because they are reported anyway.

        Args:
            reusable_bytes: The free space within its file, which other caches cannot use.
            free_bytes: The free space on the volume.
        """
        reserved = self._reserved_bytes.copy()
        contents = self._content_bytes.copy()
        open_bytes = sum(size for path, size in reserved.items() if path in contents)
        saved_bytes = sum(reserved.values()) - open_bytes
        second_bytes = sum(contents.values())
        no_room = "has no room for the second cache that a loss of data would require"
        if open_bytes + second_bytes > self.max_bytes * INITIAL_LOAD_FRACTION:
            detail = f"`proxy.cache.max_size` ({self.max_bytes:,} bytes) {no_room}"
            return Problem(ProblemCode.CACHE_NEARLY_FULL, detail)
        if second_bytes + self.max_wal_bytes > free_bytes + saved_bytes:
            detail = f"the volume that holds `data_dir` {no_room}"
            return Problem(ProblemCode.CACHE_NEARLY_FULL, detail)
        if self.reserved_bytes - reusable_bytes <= self.max_bytes * WARNING_FRACTION:
            return None
        detail = f"over {WARNING_FRACTION:.0%} of `proxy.cache.max_size` ({self.max_bytes:,} bytes)"
        return Problem(ProblemCode.CACHE_NEARLY_FULL, f"{detail} is in use")

    def reserve(self, path: Path, size_bytes: int) -> None:
        """Set the space that a file needs, including its write-ahead log."""
        self._reserved_bytes[path] = size_bytes

    def set_content_size(self, path: Path, size_bytes: int) -> None:
        """Set the space that a new copy of an open cache would take, without its log."""
        self._content_bytes[path] = size_bytes

    def release(self, path: Path) -> None:
        """Stop counting a file."""
        self._content_bytes.pop(path, None)
        self._reserved_bytes.pop(path, None)
