"""What a connection leads to: the server's role, identity and timeline."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from proxy.postgres.connection import TrackedConnection
from proxy.postgres.queries import read_query

_INFO: Final = read_query(__package__, "server/info")
_IDENTITY: Final = read_query(__package__, "server/identity")
_TIMELINE: Final = read_query(__package__, "server/timeline")
_BASIC_QUERY: Final = _INFO.format(identity="NULL", timeline="NULL")
# In order of preference. Managed services can restrict the functions of either fragment.
_DETAILED_QUERIES: Final = (
    _INFO.format(identity=_IDENTITY, timeline=_TIMELINE),
    _INFO.format(identity="NULL", timeline=_TIMELINE),
    _INFO.format(identity=_IDENTITY, timeline="NULL"),
)


@dataclass(frozen=True, slots=True)
class ServerInfo:
    """A description of a server and of one session on it.

    Attributes:
        in_recovery: Whether the server is a standby.
        incarnation: The postmaster's start time, which identifies one run of one server.
        backend_pid: The server process. Poolers and proxies may report a different PID at login.
        is_read_only: Whether the session rejects writes.
        identity: `<system identifier>/<database OID>`, which a primary shares with its standbys.
            Empty if the role may not read it.
        timeline: A primary's WAL timeline, which increases with every promotion. It is 0 on a
            standby, and where it is hidden, as on Amazon Aurora.
    """

    in_recovery: bool
    incarnation: str
    backend_pid: int
    is_read_only: bool
    identity: str
    timeline: int

    @property
    def system_id(self) -> str | None:
        """The system identifier of the server's cluster, or None if unknown."""
        return self.identity.partition("/")[0] if self.identity else None


async def read_server_info(connection: TrackedConnection) -> ServerInfo:
    """Query the server behind a connection, which remembers it. Driver errors propagate.

    All fields come from one statement, because a pooler can send each statement to another server.
    """
    (row,) = await connection.fetch(_BASIC_QUERY)
    # The connection remembers rejected queries for each server.
    connection.record_incarnation(row["incarnation"])
    for query in _DETAILED_QUERIES:
        if (detailed := await connection.fetch_if_allowed(query)) is not None:
            row = detailed
            break
    server = ServerInfo(**row)
    connection.record_incarnation(server.incarnation)
    connection.record_identity(server.identity)
    return server
