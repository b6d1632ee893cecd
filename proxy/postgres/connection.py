"""An asyncpg connection with TCP timeouts, usage tracking and a memory of rejected functions."""

from __future__ import annotations

import asyncio
import math
import socket
import time
from typing import Any, Final, TypeAlias

import asyncpg

from proxy.postgres.errors import FUNCTION_UNAVAILABLE
from proxy.routing.freshness import Freshness

Connection: TypeAlias = "asyncpg.Connection[asyncpg.Record]"

# With these options, the kernel closes a connection about 8 s after the peer stops responding.
_TCP_OPTIONS: Final = {
    "TCP_KEEPIDLE": 2,
    "TCP_KEEPINTVL": 2,
    "TCP_KEEPCNT": 3,
    "TCP_USER_TIMEOUT": 8000,
}


class TrackedConnection(asyncpg.Connection):
    """A connection that records how the pool uses it. Times are monotonic seconds.

    asyncpg's pool hands out proxies that do not support attribute assignment, so the attributes are
    updated through methods.

    Attributes:
        opened_at: When the connection was opened.
        lifetime_started_at: The time from which `max_lifetime` is measured.
        acquired_at: When the current user acquired the connection, or None if there is no user.
        idle_since: When the connection was returned, or None unless it is idle in the pool.
        freshness: The result of the connection's latest lag measurement, or None if unknown.
        measured_at: When that measurement was taken.
    """

    def __init__(
        self, protocol: Any, transport: asyncio.Transport, *args: Any, **kwargs: Any
    ) -> None:
        super().__init__(protocol, transport, *args, **kwargs)
        self.opened_at = time.monotonic()
        self.lifetime_started_at = self.opened_at
        self.acquired_at: float | None = None
        self.idle_since: float | None = None
        self.freshness: Freshness | None = None
        self.measured_at = -math.inf
        self._rejected_queries: set[str] = set()
        if not transport.is_closing():
            _enable_tcp_timeouts(transport.get_extra_info("socket"))

    async def fetch_if_allowed(self, sql: str) -> asyncpg.Record | None:
        """Run a one-row query that calls functions which managed services may restrict.

        Every rejection adds an error to the server's log, so a rejected query is never sent again
        on this connection. In a transaction, this must precede any work that has to be kept.

        Returns:
            The row, or None if the server rejects the query.
        """
        if sql in self._rejected_queries:
            return None
        try:
            return await self.fetchrow(sql)
        except FUNCTION_UNAVAILABLE:
            self._rejected_queries.add(sql)
            await self.restart_failed_transaction()
            return None

    async def restart_failed_transaction(self) -> None:
        """Replace the open read-only transaction, if any, on the same session of a pooler."""
        if self.is_in_transaction():
            # `ROLLBACK AND CHAIN` does not keep the access mode of a failed transaction.
            await self.execute("ROLLBACK; BEGIN ISOLATION LEVEL READ COMMITTED, READ ONLY")

    def record_freshness(self, freshness: Freshness | None) -> None:
        """Remember a lag measurement."""
        self.freshness = freshness
        self.measured_at = time.monotonic()

    def restart_lifetime(self) -> None:
        """Postpone the connection's replacement by a full lifetime."""
        self.lifetime_started_at = time.monotonic()

    def mark_acquired(self) -> None:
        """Record that the pool has handed out the connection."""
        self.acquired_at = time.monotonic()
        self.idle_since = None

    def mark_idle(self) -> None:
        """Record that the connection is back in the pool."""
        self.acquired_at = None
        self.idle_since = time.monotonic()

    def idle_seconds(self, now: float) -> float:
        """Return how long the connection had been idle in the pool at `now`."""
        return 0.0 if self.idle_since is None else now - self.idle_since


def _enable_tcp_timeouts(sock: socket.socket) -> None:
    if sock.family == socket.AF_UNIX:
        return
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _TCP_OPTIONS.items():
        # Not every platform supports every option.
        if (option := getattr(socket, name, None)) is not None:
            sock.setsockopt(socket.IPPROTO_TCP, option, value)
