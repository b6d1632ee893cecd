"""Concurrency limits that keep latency and memory use in check under overload.

The cache and the database have separate limits, so a slow database cannot delay cached reads.
"""

from __future__ import annotations

import asyncio
from typing import Final

from proxy import errors
from proxy.postgres import Database
from proxy.rpcs import RPCS, Rpc
from proxy.telemetry.metrics import Metrics

# Calls of one RPC that may be in flight for each connection in the pool.
CALLS_PER_CONNECTION: Final = 2
# Calls of all RPCs that may wait for an unavailable database.
MAX_CALLS_DURING_RECOVERY: Final = 100

MAX_ACTIVE_CACHE_READS: Final = 256
MAX_QUEUED_CACHE_READS: Final = 2048
CACHE_QUEUE_TIMEOUT_SECONDS: Final = 5.0


class DatabaseAdmission:
    """Rejects database calls beyond a per-RPC limit that derives from the pool size.

    Calls that arrive while the database is recovering share a separate, larger limit.
    """

    def __init__(self, database: Database, metrics: Metrics) -> None:
        self._database = database
        self._metrics = metrics
        self._calls_by_rpc: dict[str, set[object]] = {name: set() for name in RPCS}
        self._calls_during_recovery: set[object] = set()

    def admit(self, rpc: Rpc) -> object:
        """Admit a call and return a ticket to pass to `release`.

        Raises:
            TooManyRequests: Too many calls of this RPC are in flight.
            Unavailable: Too many calls are waiting for the database to recover.
        """
        if self._database.is_recovering:
            tickets = self._calls_during_recovery
            if len(tickets) >= MAX_CALLS_DURING_RECOVERY:
                self._metrics.request_shed(rpc)
                raise errors.Unavailable(
                    f"{MAX_CALLS_DURING_RECOVERY} requests are already waiting for the database"
                )
        else:
            tickets = self._calls_by_rpc[rpc.name]
            if len(tickets) >= CALLS_PER_CONNECTION * self._database.settings.max_connections:
                self._metrics.request_shed(rpc)
                raise errors.TooManyRequests
        ticket = object()
        tickets.add(ticket)
        return ticket

    def release(self, rpc: Rpc, ticket: object) -> None:
        """Stop counting a call toward its limit. Idempotent."""
        self._calls_by_rpc[rpc.name].discard(ticket)
        self._calls_during_recovery.discard(ticket)


class CacheAdmission:
    """Limits concurrent cached reads, and briefly queues those beyond the limit."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics
        self._slots = asyncio.Semaphore(MAX_ACTIVE_CACHE_READS)
        self._queue_length = 0

    def has_waiters(self) -> bool:
        """Return whether any read is waiting for a slot."""
        return self._queue_length > 0

    async def admit(self, rpc: Rpc) -> None:
        """Wait for a slot, which the caller must `release`.

        Raises:
            TooManyRequests: The queue is full, or no slot became free in time.
        """
        if not self._slots.locked():
            await self._slots.acquire()
        elif self._queue_length >= MAX_QUEUED_CACHE_READS or not await self._wait_for_slot():
            self._metrics.request_shed(rpc)
            raise errors.TooManyRequests

    def release(self) -> None:
        """Release a slot."""
        self._slots.release()

    async def _wait_for_slot(self) -> bool:
        self._queue_length += 1
        try:
            async with asyncio.timeout(CACHE_QUEUE_TIMEOUT_SECONDS):
                return await self._slots.acquire()
        except TimeoutError:
            return False
        finally:
            self._queue_length -= 1
