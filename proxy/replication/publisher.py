"""Writes the heartbeat. Any number of processes may try, and one at a time succeeds."""

from __future__ import annotations

from typing import Final

import msgspec

from proxy.postgres import Database, read_query
from proxy.postgres.connection import TrackedConnection
from proxy.postgres.dedicated import DedicatedConnection
from proxy.postgres.heartbeat import HEARTBEAT_KEY, Heartbeat, HeartbeatWriter, read_heartbeat
from proxy.postgres.server_info import read_server_info

MIN_TAKEOVER_SECONDS: Final = 1.0


class HeartbeatPublisher:
    """Writes the heartbeat, unless another process has done so within the last two intervals."""

    def __init__(self, database: Database, writer: HeartbeatWriter, *, interval: float) -> None:
        self._writer = writer
        self._takeover_seconds = max(MIN_TAKEOVER_SECONDS, 2 * interval)
        self._connection = DedicatedConnection(database, "metastore-proxy-heartbeat")
        self._last_written: str | None = None

    async def beat(self) -> Heartbeat | None:
        """Write one heartbeat if this process is responsible for it.

        Returns:
            The current heartbeat if another process is writing it, otherwise None.

        Raises:
            MetastoreError: The database is unreachable or rejected the write.
        """
        async with self._connection.acquire() as connection:
            # Usually the row still holds our last value, so there is no need to read it first.
            if self._last_written is not None and await self._write(connection, self._last_written):
                return None
            row = await read_heartbeat(connection)
            current = row.heartbeat
            if current is not None and current.writer != self._writer:
                # A heartbeat far in the future is not active either: the clock was set back.
                is_active = abs(row.clock - current.at) < self._takeover_seconds
                if is_active:
                    return current
            await self._write(connection, row.value)
        return None

    async def check_write_access(self) -> None:
        """Show that this process could take over, by running a write that replaces no heartbeat.

        Raises:
            MetastoreError: The database is unreachable or rejected the write.
        """
        async with self._connection.acquire() as connection:
            await self._write(connection, expected=None)

    def close(self) -> None:
        """Close the database connection."""
        self._connection.close()

    async def _write(self, connection: TrackedConnection, expected: str | None) -> bool:
        """Replace the heartbeat if its value is still `expected`, and return whether it was."""
        # Read this every time: behind a pooler, the server can change without a reconnect.
        server = await read_server_info(connection)
        fields = {"timeline": server.timeline, "identity": server.identity, "writer": self._writer}
        document = msgspec.json.encode(fields).decode()
        async with connection.transaction_if_pooled(read_only=False):
            self._last_written = await connection.fetchval(
                read_query(__package__, "write_heartbeat"),
                HEARTBEAT_KEY,
                expected,
                document,
                server.incarnation,
            )
        return self._last_written is not None
