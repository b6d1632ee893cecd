"""Callers that make one call after the other, and what became of the calls."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, Final

import grpc

from proxy import errors
from proxy.client.responses import ResponseInfo
from tests.support.cluster import SCALE
from tests.support.waiting import until

# Between two calls of one caller, in seconds: small sizes are for small machines.
PAUSE: Final = 0.0 if SCALE >= 1 else 0.03


class Load:
    """Calls `make` with 0, 1, 2 ... from `callers` tasks while `running`.

    `make` returns who answered, or None. `failures` are texts; `slowest` is in seconds.
    """

    def __init__(self, make: Callable[[int], Awaitable[Any]], callers: int = 16) -> None:
        self.calls = 0
        self.failures: list[str] = []
        self.slowest = 0.0
        self.served: Counter[tuple[str, str]] = Counter()
        self._make = make
        self._callers = callers
        self._numbers = itertools.count()
        self._started = time.monotonic()
        self._is_ending = False

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Load]:
        """Make calls until the end of the block; the last ones are waited for."""
        self._started = time.monotonic()
        async with asyncio.TaskGroup() as tasks:
            for _ in range(self._callers):
                tasks.create_task(self._call())
            try:
                yield self
            finally:
                self._is_ending = True

    async def _call(self) -> None:
        while not self._is_ending:
            started = time.monotonic()
            try:
                answer = await self._make(next(self._numbers))
            except errors.MetastoreError as error:
                self._fail(started, f"{error.code.name} {error}")
            except grpc.aio.AioRpcError as error:
                self._fail(started, f"{error.code().name} {error.details()}")
            else:
                if isinstance(answer, ResponseInfo):
                    self.served[answer.served_by, answer.route] += 1
            self.calls += 1
            self.slowest = max(self.slowest, time.monotonic() - started)
            await asyncio.sleep(PAUSE)

    def _fail(self, started: float, text: str) -> None:
        self.failures.append(f"{started - self._started:.1f} s: {text}")

    async def reach(self, count: int) -> None:
        """Wait until so many calls were made since the start."""
        await until(lambda: self.calls >= count, lambda: self, timeout=60 + count / 50)

    async def go_on(self, count: int = 100) -> Counter[tuple[str, str]]:
        """Wait for some more calls; return who answered them."""
        before = self.served.copy()
        await self.reach(self.calls + count)
        return self.served - before

    def routes(self) -> Counter[str]:
        """Return how many answers came by each route."""
        found: Counter[str] = Counter()
        for (_, route), count in self.served.items():
            found[route] += count
        return found

    def __str__(self) -> str:
        seconds = time.monotonic() - self._started
        return (
            f"{self.calls} calls in {seconds:.1f} s ({self.calls / seconds:.0f}/s), slowest "
            f"{self.slowest:.2f} s, {len(self.failures)} failed {self.failures[:5]}, "
            f"{dict(self.served)}"
        )
