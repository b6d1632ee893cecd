"""What a server says of itself: whether it is a standby, its position in the WAL, its cluster.

Managed services refuse some of the functions that tell. A server is then asked for less, so that a
node can serve from it all the same: first without the control file, which tells the cluster, then
without the WAL.

Source: Amazon Aurora answers `pg_last_wal_replay_lsn()` with SQLSTATE 0A000 on readers, and
`pg_current_wal_lsn()` with 55000 on writers whose `wal_level` is not `logical`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import asyncpg

from proxy.postgres.errors import explain
from proxy.postgres.queries import read_query

# The queries in `sql/replication`, by how much they ask, most first.
_QUERIES: Final = (
    "position",
    "position_without_control",
    "position_without_wal",
    "position_unknown",
)
# The last query that asks for a position.
_LAST_WITH_WAL: Final = 1

REFUSALS: Final = (
    asyncpg.FeatureNotSupportedError,
    asyncpg.InsufficientPrivilegeError,
    asyncpg.ObjectNotInPrerequisiteStateError,
    asyncpg.UndefinedFunctionError,
)


@dataclass(frozen=True, slots=True)
class Position:
    """A server's state at one moment.

    lsn            of a primary at or after all that is committed, of a standby what it has
                   replayed; in bytes, None is unknown
    timeline       rises with each promotion; 0 is unknown
    identity       `<system identifier>/<database OID>`, the same on a primary and its standbys; ""
                   is unknown
    incarnation    tells one run of one server from every other
    process        the one that serves the connection; a pooler tells its clients another number
    is_read_only   whether the session refuses writes
    clock          of the server, in seconds of the epoch
    sender_ahead   how far the clock of a standby's WAL sender is ahead of its own, at least
    lacks_standby  whether commits need a synchronous standby, and none is connected
    refusal        why `lsn` is unknown
    query          the number of the query that was answered
    """

    in_recovery: bool
    lsn: int | None
    timeline: int
    identity: str
    incarnation: str
    process: int
    is_read_only: bool
    clock: float
    sender_ahead: float | None
    lacks_standby: bool = False
    refusal: str = ""
    query: int = 0


async def read_position(
    connection: asyncpg.Connection[asyncpg.Record], previous: Position | None = None
) -> Position:
    """Ask a server for its state. Raises what the driver raises.

    `previous` is an earlier answer of the same server: what it refused then is not asked again.
    """
    number, refusal = (previous.query, previous.refusal) if previous else (0, "")
    while True:
        try:
            row = await connection.fetchrow(
                read_query("proxy.postgres", f"replication/{_QUERIES[number]}")
            )
        except REFUSALS as error:
            if number + 1 == len(_QUERIES):
                raise
            if number == _LAST_WITH_WAL:
                refusal = explain(error)
            number += 1
            continue
        if row is None:
            raise asyncpg.InterfaceError("the database did not tell its state")
        return Position(**row, refusal=refusal if row["lsn"] is None else "", query=number)
