"""An event loop that keeps working when DNS lookups hang.

asyncio resolves host names in its default executor, and asyncpg offers no other way to connect by
name. Lookups cannot be canceled, so during a DNS outage, reconnection attempts would occupy every
worker thread and then keep the process from exiting.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable, Coroutine, Hashable
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, TypeVar

# Identical lookups share a pending one for this long. After that, it is presumed stuck.
LOOKUP_SHARING_SECONDS: Final = 5.0

T = TypeVar("T")


class IsolatedDnsEventLoop(asyncio.SelectorEventLoop):
    """Resolves host names in daemon threads, and coalesces identical lookups."""

    def __init__(self) -> None:
        super().__init__()
        self._lookups: dict[Hashable, tuple[float, Future[Any]]] = {}

    async def getaddrinfo(self, host: Any, port: Any, **hints: int) -> Any:
        """Look up an address without using the default executor."""
        now = self.time()
        self._lookups = {
            key: (started, lookup)
            for key, (started, lookup) in self._lookups.items()
            if not lookup.done() and now - started < LOOKUP_SHARING_SECONDS
        }
        key = (host, port, frozenset(hints.items()))
        if key not in self._lookups:
            resolve = partial(socket.getaddrinfo, host, port, **hints)
            self._lookups[key] = (now, start_lookup_thread(resolve))
        _, lookup = self._lookups[key]
        return await asyncio.wrap_future(lookup)


def run(main: Coroutine[object, None, T]) -> T:
    """Like `asyncio.run`, but on an `IsolatedDnsEventLoop`."""
    with asyncio.Runner(loop_factory=IsolatedDnsEventLoop) as runner:
        return runner.run(main)


def start_lookup_thread(function: Callable[[], T]) -> Future[T]:
    """Run a blocking DNS lookup in a new daemon thread, and return its future result."""
    future: Future[T] = Future()
    # A running future cannot be canceled, so one waiter's timeout does not affect the others.
    future.set_running_or_notify_cancel()

    def work() -> None:
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=work, name="dns-lookup", daemon=True).start()
    return future
