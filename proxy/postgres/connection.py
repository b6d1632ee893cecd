"""An asyncpg connection with TCP timeouts and usage tracking."""

from __future__ import annotations

import asyncio
import re
import socket
import time
from typing import Any, Final, TypeAlias

import asyncpg

Connection: TypeAlias = "asyncpg.Connection[asyncpg.Record]"

# With these options, the kernel closes a connection about 8 s after the peer stops responding.
_TCP_OPTIONS: Final = {
    "TCP_KEEPIDLE": 2,
    "TCP_KEEPINTVL": 2,
    "TCP_KEEPCNT": 3,
    "TCP_USER_TIMEOUT": 8000,
}

# The severity, SQLSTATE and message fields of the server's final message. An immediate shutdown is
# announced as a warning. Text columns cannot match, because they cannot contain NUL.
_FINAL_MESSAGE: Final = re.compile(rb"\0[SV](?:FATAL|PANIC|WARNING)\0C\w{5}\0M([^\0]*)\0")
_FINAL_MESSAGE_MAX_BYTES: Final = 2048


class TerminationRecorder(asyncio.Protocol):
    """Wraps asyncpg's protocol to capture the server's reason for terminating a session.

    asyncpg discards an error that arrives while no statement is running, for example between two
    fetches from a cursor.
    """

    def __init__(self, protocol: asyncio.Protocol) -> None:
        self._protocol = protocol
        self._last_bytes = b""

    @property
    def reason(self) -> str | None:
        """The server's final message, if it sent one."""
        match = _FINAL_MESSAGE.search(self._last_bytes)
        return None if match is None else match[1].decode(errors="replace")

    def data_received(self, data: bytes) -> None:
        """Keep the tail of the data, then pass it to asyncpg."""
        self._last_bytes = data[-_FINAL_MESSAGE_MAX_BYTES:]
        self._protocol.data_received(data)

    def connection_lost(self, exc: Exception | None) -> None:
        """Delegate to asyncpg."""
        self._protocol.connection_lost(exc)

    def pause_writing(self) -> None:
        """Delegate to asyncpg."""
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        """Delegate to asyncpg."""
        self._protocol.resume_writing()


class TrackedConnection(asyncpg.Connection):
    """A connection that records how the pool uses it. Times are monotonic seconds.

    asyncpg's pool hands out proxies that do not support attribute assignment, so the attributes are
    updated through methods.

    Attributes:
        lifetime_started_at: The time from which `max_lifetime` is measured.
        acquired_at: When the current user acquired the connection, or None if there is no user.
        idle_since: When the connection was returned, or None unless it is idle in the pool.
        termination: Holds the reason if the server terminates the session.
    """

    def __init__(
        self, protocol: Any, transport: asyncio.Transport, *args: Any, **kwargs: Any
    ) -> None:
        super().__init__(protocol, transport, *args, **kwargs)
        self.lifetime_started_at = time.monotonic()
        self.acquired_at: float | None = None
        self.idle_since: float | None = None
        self.termination = TerminationRecorder(protocol)
        if not transport.is_closing():
            transport.set_protocol(self.termination)
            _enable_tcp_timeouts(transport.get_extra_info("socket"))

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
