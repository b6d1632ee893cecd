"""Slows down a client's background polling while the application makes no calls."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

IDLE_AFTER_SECONDS: Final = 2.0
IDLE_POLL_INTERVAL_SECONDS: Final = 10.0
# How often a postponed poll checks, without any traffic, whether it has become urgent.
_CHECK_INTERVAL_SECONDS: Final = 1.0


class Activity:
    """Tracks whether a client is in use. Opening it counts as a call."""

    def __init__(self, *, may_idle: bool) -> None:
        self._may_idle = may_idle
        self._calls = 0
        self._last_used_at = time.monotonic()
        self._resumed = asyncio.Event()

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Start any postponed polls immediately, and poll at the normal rate during the block."""
        self._calls += 1
        self._resumed.set()
        self._resumed.clear()
        try:
            yield
        finally:
            self._calls -= 1
            self._last_used_at = time.monotonic()

    async def postpone_poll(self, is_urgent: Callable[[], bool]) -> None:
        """Wait for up to one idle interval, while the client is idle and the poll is not urgent."""
        deadline = time.monotonic() + with_jitter(IDLE_POLL_INTERVAL_SECONDS)
        while self._is_idle() and not is_urgent() and time.monotonic() < deadline:
            with suppress(TimeoutError):
                async with asyncio.timeout(_CHECK_INTERVAL_SECONDS):
                    await self._resumed.wait()

    def _is_idle(self) -> bool:
        if not self._may_idle or self._calls > 0:
            return False
        return time.monotonic() - self._last_used_at > IDLE_AFTER_SECONDS


def with_jitter(interval: float) -> float:
    """Randomize an interval so that clients do not act in lockstep."""
    return interval * random.uniform(0.8, 1.2)
