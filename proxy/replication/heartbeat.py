"""The heartbeat: a row of the table `kv` that one `metastore` node at a time stamps.

A replica that shows the stamp of time T has replayed everything that was committed before T, so its
data is at most `now - T` old.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import asyncpg
import msgspec

from proxy.postgres.connector import Connection
from proxy.postgres.pool import Database, DedicatedConnection
from proxy.postgres.position import REFUSALS
from proxy.postgres.queries import read_query

HEARTBEAT_KEY: Final = "metastore-proxy/heartbeat"
_WITHOUT_WAL: Final = "stamp_without_wal"


@dataclass(frozen=True, slots=True)
class HeartbeatWriter:
    """The node that stamps: `generation` is its start; without gossip its address is empty."""

    node_id: str
    cluster_id: str
    generation: int
    gossip_address: str = ""


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A stamp: `at` in seconds of the primary's clock, and its timeline (0 is unknown).

    `writer` is None in stamps of early versions.
    """

    at: float
    timeline: int = 0
    writer: HeartbeatWriter | None = None


class _Row(msgspec.Struct):
    """The value of the row, in JSON."""

    at: float
    timeline: int = 0
    node: str = ""
    cluster: str = ""
    generation: int | None = None
    gossip: str = ""


def parse_heartbeat(text: str | None) -> Heartbeat | None:
    """Return the stamp in a row's value; None without a row, or when the value is no stamp."""
    try:
        row = msgspec.json.decode(text or "", type=_Row)
    except msgspec.DecodeError:
        return None
    writer = None
    if row.generation is not None:
        writer = HeartbeatWriter(row.node, row.cluster, row.generation, row.gossip)
    return Heartbeat(row.at, row.timeline, writer)


class HeartbeatStamper:
    """Stamps the heartbeat, unless another node does.

    Another node takes over when the last stamp is older than two intervals, and than a second.
    `interval` is in seconds.
    """

    def __init__(self, database: Database, writer: HeartbeatWriter, *, interval: float) -> None:
        self._writer = writer
        self._patience = max(1.0, 2 * interval)
        self.connection = DedicatedConnection(database, "metastore-proxy-heartbeat")
        self._stamp = "stamp"
        self._value: str | None = None

    async def beat(self) -> Heartbeat | None:
        """Stamp and return None, or return the stamp of the node that does.

        `MetastoreError` when the database does not answer, or refuses.
        """
        async with self.connection.use() as connection:
            # Nobody else has stamped while the row has the own last value: one question will do.
            if self._value is not None and await self._write(connection, self._value):
                return None
            row = await connection.fetchrow(_query("read"), HEARTBEAT_KEY)
            value, clock = (row["value"], row["clock"]) if row else (None, 0.0)
            last = parse_heartbeat(value)
            # Also a stamp from far in the future is old: the clock was set back.
            is_young = last is not None and abs(clock - last.at) < self._patience
            if last is not None and is_young and last.writer not in (None, self._writer):
                return last
            await self._write(connection, value)
        return None

    async def _write(self, connection: Connection, last: str | None) -> bool:
        """Stamp, unless the row has another value than `last`. Return whether it was stamped."""
        who = self._writer
        facts = (last, who.node_id, who.cluster_id, who.generation, who.gossip_address)
        try:
            self._value = await connection.fetchval(_query(self._stamp), HEARTBEAT_KEY, *facts)
        except asyncpg.ReadOnlySQLTransactionError:
            # A refused write can leave WAL unsent, and replicas look old until they have it.
            with suppress(*REFUSALS):
                await connection.execute(_query("flush"))
            raise
        except REFUSALS:
            # It may be the position that was refused: a stamp is of use without it.
            self._stamp = _WITHOUT_WAL
            self._value = await connection.fetchval(_query(self._stamp), HEARTBEAT_KEY, *facts)
        return self._value is not None


def _query(name: str) -> str:
    return read_query("proxy.postgres", f"heartbeat/{name}")
