"""The heartbeat: a timestamp in the `kv` table, updated by one primary node at a time.

A replica that has the heartbeat written at time T also has every transaction committed before T.
Unlike `pg_last_xact_replay_timestamp()`, this distinguishes an idle primary from stalled
replication.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import asyncpg
import msgspec

from proxy.postgres import Connection, Database, read_query
from proxy.postgres.dedicated import DedicatedConnection
from proxy.postgres.errors import FUNCTION_UNAVAILABLE
from proxy.postgres.position import ServerPosition, read_position

HEARTBEAT_KEY: Final = "metastore-proxy/heartbeat"
MIN_TAKEOVER_SECONDS: Final = 1.0


@dataclass(frozen=True, slots=True)
class HeartbeatWriter:
    """The identity of the node that writes the heartbeat.

    Attributes:
        node_id: The node's ID.
        cluster_id: The node's Quickwit cluster.
        generation: Distinguishes restarts of the node.
        gossip_address: Its advertised gossip address. Empty if gossip is disabled.
    """

    node_id: str
    cluster_id: str
    generation: int
    gossip_address: str = ""


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """The value of the heartbeat row.

    Attributes:
        at: The primary database's clock, in seconds since the epoch.
        timeline: The primary's timeline, or 0 if unknown.
        writer: The node that wrote it.
        identity: The primary's `ServerPosition.identity`. A different value on the server that
            holds the row reveals a restored dump or a logical subscriber.
    """

    at: float
    timeline: int
    writer: HeartbeatWriter
    identity: str = ""

    def is_foreign_to(self, position: ServerPosition) -> bool:
        """Return whether the heartbeat is known to have been written to a different database."""
        return bool(self.identity and position.identity) and self.identity != position.identity


def parse_heartbeat(value: str | None) -> Heartbeat | None:
    """Parse the heartbeat row's value. Return None if it is missing or malformed."""
    if value is None:
        return None
    try:
        return msgspec.json.decode(value, type=Heartbeat)
    except msgspec.DecodeError:
        return None


async def read_heartbeat(connection: Connection) -> Heartbeat | None:
    """Return the heartbeat visible on a server, if any."""
    try:
        return parse_heartbeat(await connection.fetchval(_query("read_heartbeat"), HEARTBEAT_KEY))
    except (asyncpg.UndefinedTableError, asyncpg.InsufficientPrivilegeError):
        # The schema check reports these.
        return None


class HeartbeatPublisher:
    """Writes the heartbeat, unless another node has done so within the last two intervals."""

    def __init__(self, database: Database, writer: HeartbeatWriter, *, interval: float) -> None:
        self._writer = writer
        self._takeover_seconds = max(MIN_TAKEOVER_SECONDS, 2 * interval)
        self._connection = DedicatedConnection(database, "metastore-proxy-heartbeat")
        self._position: ServerPosition | None = None
        self._last_written: str | None = None

    async def beat(self) -> Heartbeat | None:
        """Write one heartbeat if this node is responsible for it.

        Returns:
            The current heartbeat if another node is writing it, otherwise None.

        Raises:
            MetastoreError: The database is unreachable or rejected the write.
        """
        async with self._connection.acquire() as connection:
            # Usually the row still holds our last value, so there is no need to read it first.
            if self._last_written is not None and await self._write(connection, self._last_written):
                return None
            (row,) = await connection.fetch(_query("read_heartbeat"), HEARTBEAT_KEY)
            current = parse_heartbeat(row["value"])
            if current is not None and current.writer != self._writer:
                # A heartbeat far in the future has expired too: the clock was set back.
                is_active = abs(row["clock"] - current.at) < self._takeover_seconds
                if is_active:
                    return current
            await self._write(connection, row["value"])
        return None

    def close(self) -> None:
        """Close the database connection."""
        self._connection.close()

    async def _write(self, connection: Connection, expected: str | None) -> bool:
        """Replace the heartbeat if its value is still `expected`, and return whether it was."""
        # Read this every time: behind a pooler, the server can change without a reconnect.
        self._position = await read_position(connection, self._position)
        fields = {
            "timeline": self._position.timeline,
            "identity": self._position.identity,
            "writer": self._writer,
        }
        document = msgspec.json.encode(fields).decode()
        try:
            self._last_written = await connection.fetchval(
                _query("write_heartbeat"), HEARTBEAT_KEY, expected, document
            )
        except asyncpg.ReadOnlySQLTransactionError:
            # A rejected write can leave WAL unflushed, which makes replicas appear to lag.
            with suppress(*FUNCTION_UNAVAILABLE):
                await connection.execute(_query("flush_wal"))
            raise
        return self._last_written is not None


def _query(name: str) -> str:
    return read_query(__package__, name)
