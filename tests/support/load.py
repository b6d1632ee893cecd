"""A closed-loop load generator that records failures, latency and routing."""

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

# Delay between one caller's requests. Scaled-down runs are throttled for small machines.
THINK_TIME_SECONDS: Final = 0.0 if SCALE >= 1 else 0.03


class LoadGenerator:
    """Sends requests from several concurrent callers.

    Args:
        send: Sends one request, given its sequence number. If it returns a `ResponseInfo`,
            the response is counted in `served`.
        callers: The number of concurrent callers.

    Attributes:
        calls: The number of completed calls, including failures.
        failures: The start time and error message of each failed call.
        slowest: The highest latency, in seconds.
        served: Response counts by node ID and route.
    """

    def __init__(self, send: Callable[[int], Awaitable[Any]], callers: int = 16) -> None:
        self.calls = 0
        self.failures: list[str] = []
        self.slowest = 0.0
        self.served: Counter[tuple[str, str]] = Counter()
        self._send = send
        self._callers = callers
        self._sequence = itertools.count()
        self._started = time.monotonic()
        self._is_stopping = False

    @asynccontextmanager
    async def running(self) -> AsyncIterator[LoadGenerator]:
        """Generate load during the block, and wait for in-flight calls on exit."""
        self._started = time.monotonic()
        async with asyncio.TaskGroup() as tasks:
            for _ in range(self._callers):
                tasks.create_task(self._run_caller())
            try:
                yield self
            finally:
                self._is_stopping = True

    async def _run_caller(self) -> None:
        while not self._is_stopping:
            started = time.monotonic()
            try:
                response = await self._send(next(self._sequence))
            except errors.MetastoreError as error:
                self._record_failure(started, f"{error.code.name} {error}")
            except grpc.aio.AioRpcError as error:
                self._record_failure(started, f"{error.code().name} {error.details()}")
            else:
                if isinstance(response, ResponseInfo):
                    self.served[response.served_by, response.route] += 1
            self.calls += 1
            self.slowest = max(self.slowest, time.monotonic() - started)
            await asyncio.sleep(THINK_TIME_SECONDS)

    def _record_failure(self, started: float, message: str) -> None:
        self.failures.append(f"{started - self._started:.1f} s: {message}")

    async def wait_for_calls(self, count: int) -> None:
        """Wait until a total of `count` calls have completed."""
        await until(lambda: self.calls >= count, lambda: self, timeout=60 + count / 50)

    async def wait_for_more_calls(self, count: int = 100) -> Counter[tuple[str, str]]:
        """Wait for `count` more calls, and return their counts by node ID and route."""
        before = self.served.copy()
        await self.wait_for_calls(self.calls + count)
        return self.served - before

    def routes(self) -> Counter[str]:
        """Return response counts by route."""
        counts: Counter[str] = Counter()
        for (_, route), count in self.served.items():
            counts[route] += count
        return counts

    def __str__(self) -> str:
        seconds = time.monotonic() - self._started
        return (
            f"{self.calls} calls in {seconds:.1f} s ({self.calls / seconds:.0f}/s), slowest "
            f"{self.slowest:.2f} s, {len(self.failures)} failed {self.failures[:5]}, "
            f"{dict(self.served)}"
        )
