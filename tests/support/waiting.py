"""Waiting for a condition, never for a time."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable


async def until(
    condition: Callable[[], object],
    describe: Callable[[], object] = lambda: "",
    *,
    timeout: float = 20.0,
) -> object:
    """Return the first true value of `condition` (which may be async); fail after `timeout` s."""
    started = time.monotonic()
    while True:
        value = condition()
        if inspect.isawaitable(value):
            value = await value
        if value:
            return value
        if (waited := time.monotonic() - started) > timeout:
            raise AssertionError(f"condition not met within {timeout:g} s: {describe()}")
        # Back off: each check takes processor time from the nodes under test.
        await asyncio.sleep(min(0.01 + waited / 10, 0.1))
