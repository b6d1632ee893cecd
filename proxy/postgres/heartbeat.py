"""The heartbeat: a timestamp in the `kv` table, which one process at a time keeps updating.

A connection that sees the heartbeat written at time T also sees every transaction committed before
T, on whichever server it has reached and however the data got there.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import msgspec

from proxy.postgres.connection import TrackedConnection
from proxy.postgres.queries import read_query

HEARTBEAT_KEY: Final = "metastore-proxy/heartbeat"


@dataclass(frozen=True, slots=True)
class HeartbeatWriter:
    """The identity of the process that writes the heartbeat.

    Attributes:
        cluster_id: Its Quickwit cluster. Empty for `metastore-proxy heartbeat`, which joins none.
        generation: Distinguishes restarts of the process.
        gossip_address: Its advertised gossip address. Empty if it does not gossip.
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
        timeline: The timeline of the database that it was written to, or 0 if unknown.
        identity: The `ServerInfo.identity` of that database, or empty if unknown.
    """

    at: float
    timeline: int
    writer: HeartbeatWriter
    identity: str = ""


@dataclass(frozen=True, slots=True)
class HeartbeatRow:
    """The heartbeat row as one connection sees it.

    Attributes:
        value: The stored JSON, or None if the row does not exist.
        clock: The server's clock, in seconds since the epoch.
        in_recovery: Whether the server is a standby.
        incarnation: Identifies the server, as in `ServerInfo`.
    """

    value: str | None
    clock: float
    in_recovery: bool
    incarnation: str

    @property
    def heartbeat(self) -> Heartbeat | None:
        """The parsed value, or None if it is missing or malformed."""
        if self.value is None:
            return None
        try:
            return msgspec.json.decode(self.value, type=Heartbeat)
        except msgspec.DecodeError:
            return None


async def read_heartbeat(connection: TrackedConnection) -> HeartbeatRow:
    """Read the heartbeat row. Driver errors propagate."""
    async with connection.transaction_if_pooled():
        (row,) = await connection.fetch(read_query(__package__, "lag/heartbeat"), HEARTBEAT_KEY)
    return HeartbeatRow(**row)
