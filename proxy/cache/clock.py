"""Clocks for the cache, including timestamps that remain meaningful after a restart."""

from __future__ import annotations

import time
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Final

_BOOT_ID_PATH: Final = Path("/proc/sys/kernel/random/boot_id")


@dataclass(frozen=True, slots=True)
class Instant:
    """A point in time, read from both the wall clock and the monotonic clock.

    Attributes:
        unix_time: Wall clock time in seconds. It survives a reboot, but can be set back.
        monotonic: Monotonic time in seconds. It is comparable only within one boot of one host.
        boot_id: Identifies that boot, or None if the operating system has no such ID.
    """

    unix_time: float
    monotonic: float
    boot_id: str | None

    def seconds_since(self, earlier: Instant) -> float | None:
        """Return the elapsed time, or None if the clocks cannot establish it.

        If the clocks disagree, the longer time wins, because understating the age of cached data is
        the only harmful error.
        """
        elapsed = self.unix_time - earlier.unix_time
        if self.boot_id is not None and self.boot_id == earlier.boot_id:
            elapsed = max(elapsed, self.monotonic - earlier.monotonic)
        return elapsed if elapsed >= 0 else None


class Clock:
    """The system's clocks."""

    def monotonic(self) -> float:
        """Return the monotonic time in seconds."""
        return time.monotonic()

    def now(self) -> Instant:
        """Return the current time in a form that can be persisted."""
        return Instant(time.time(), self.monotonic(), self._boot_id)

    @cached_property
    def _boot_id(self) -> str | None:
        try:
            return _BOOT_ID_PATH.read_text().strip()
        except OSError:
            return None
