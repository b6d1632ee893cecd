"""A server's position in its replication cluster: role, WAL position, timeline and identity.

Managed services restrict some of the functions involved, so there are fallback queries that use
fewer of them. For example, Amazon Aurora fails `pg_last_wal_replay_lsn()` with SQLSTATE 0A000 on
readers, and `pg_current_wal_lsn()` with 55000 on writers whose `wal_level` is not `logical`.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from proxy.postgres.connection import Connection
from proxy.postgres.errors import FUNCTION_UNAVAILABLE, explain
from proxy.postgres.queries import read_query


class PositionQuery(StrEnum):
    """The queries in `sql/position`, in the order in which they are tried."""

    FULL = "full"
    WITHOUT_CONTROL_FILE = "without_control_file"
    WITHOUT_WAL = "without_wal"
    MINIMAL = "minimal"


@dataclass(frozen=True, slots=True)
class ServerPosition:
    """A snapshot of a server's replication state.

    Attributes:
        in_recovery: Whether the server is a standby.
        lsn: The WAL position in bytes, or None if unknown. On a primary, it is at or past every
            commit. On a standby, it is the replay position.
        timeline: The WAL timeline, which increases with every promotion, or 0 if unknown.
        identity: `<system identifier>/<database OID>`, which a primary shares with its standbys.
            Empty if unknown.
        incarnation: The postmaster's start time, which identifies one run of one server.
        backend_pid: The server process. Poolers and proxies may report a different PID at login.
        is_read_only: Whether the session rejects writes.
        clock: The server's clock, in seconds since the epoch.
        sender_clock_skew: A lower bound on how far the WAL sender's clock is ahead of this
            standby's, in seconds, or None if unknown.
        lacks_synchronous_standby: Whether commits need a synchronous standby and none is connected.
        lsn_error: Why `lsn` is unknown.
        query: The query that succeeded.
    """

    in_recovery: bool
    lsn: int | None
    timeline: int
    identity: str
    incarnation: str
    backend_pid: int
    is_read_only: bool
    clock: float
    sender_clock_skew: float | None = None
    lacks_synchronous_standby: bool = False
    lsn_error: str | None = None
    query: PositionQuery = PositionQuery.FULL

    @property
    def system_id(self) -> str | None:
        """The system identifier of the server's cluster, or None if unknown."""
        return self.identity.partition("/")[0] if self.identity else None


async def read_position(
    connection: Connection, previous: ServerPosition | None = None
) -> ServerPosition:
    """Query a server's position. Driver errors propagate.

    Args:
        connection: A connection with no open transaction.
        previous: An earlier result from the same server, used to skip the queries it rejected.
    """
    queries = list(PositionQuery)
    lsn_error = None
    if previous is not None:
        queries = queries[queries.index(previous.query) :]
        lsn_error = previous.lsn_error
    while True:
        query = queries.pop(0)
        try:
            (row,) = await connection.fetch(read_query(__package__, f"position/{query}"))
        except FUNCTION_UNAVAILABLE as error:
            if not queries:
                raise
            if query is PositionQuery.WITHOUT_CONTROL_FILE:
                lsn_error = explain(error)
        else:
            if row["lsn"] is not None:
                lsn_error = None
            return ServerPosition(**row, lsn_error=lsn_error, query=query)
