"""Polling for a condition, so that tests do not depend on fixed sleeps."""

from __future__ import annotations

import asyncio
import inspect
import math
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar, overload

T = TypeVar("T")


@overload
async def until(
    condition: Callable[[], Awaitable[T | None]],
    describe: Callable[[], object] = ...,
    *,
    timeout: float = ...,
) -> T: ...
@overload
async def until(
    condition: Callable[[], T | None], describe: Callable[[], object] = ..., *, timeout: float = ...
) -> T: ...
async def until(
    condition: Callable[[], object],
    describe: Callable[[], object] = lambda: "",
    *,
    timeout: float = 20.0,
) -> object:
    """Poll a condition and return its first truthy result.

    Args:
        condition: A synchronous or asynchronous function.
        describe: Returns context for the failure message.
        timeout: Maximum wait in seconds.

    Raises:
        AssertionError: The timeout expired.
    """
    started = time.monotonic()
    while True:
        value = condition()
        if inspect.isawaitable(value):
            value = await value
        if value:
            return value
        if (waited := time.monotonic() - started) > timeout:
            raise AssertionError(f"condition not met within {timeout:g} s: {describe()}")
        # Back off: each check takes CPU time from the nodes under test.
        await asyncio.sleep(min(0.01 + waited / 10, 0.1))


async def eventually(check: Callable[[], Awaitable[object]], *, timeout: float = 20.0) -> None:
    """Repeat a function until its assertions pass.

    Raises:
        AssertionError: The function's last failure, if `timeout` seconds have elapsed.
    """
    deadline = time.monotonic() + timeout

    async def passes() -> bool:
        try:
            await check()
        except AssertionError:
            if time.monotonic() > deadline:
                raise
            return False
        return True

    await until(passes, timeout=math.inf)
