"""Finds out whether a WAL receiver has connected, for a user that may not see its status."""

from __future__ import annotations

from dataclasses import dataclass

from proxy.postgres.connection import TrackedConnection
from proxy.postgres.queries import read_query


@dataclass(slots=True)
class HiddenReceiver:
    """One WAL receiver process, which connects at most once, and exits if its connection fails.

    Attributes:
        incarnation: Its server, as in `ServerInfo`.
        pid: Its process ID.
        first_lsn: The end of the WAL that the standby had received when the process was first seen.
    """

    incarnation: str
    pid: int
    first_lsn: int | None
    _has_connected: bool = False

    async def has_connected(self, connection: TrackedConnection, received_lsn: int | None) -> bool:
        """Return whether the process is known to have received WAL.

        On a busy standby, `received_lsn` advances. On an idle one, a new receiver rewrites the
        current WAL segment, which its statistics show after `wal_receiver_status_interval`. Neither
        sign is enough, because a busy receiver may never report its statistics.
        """
        if not self._has_connected and (
            received_lsn != self.first_lsn or await self._has_reported_writes(connection)
        ):
            self._has_connected = True
        return self._has_connected

    async def _has_reported_writes(self, connection: TrackedConnection) -> bool:
        row = await connection.fetch_if_allowed(read_query(__package__, "lag/receiver_with_writes"))
        # A pooler may have sent this statement to another server.
        return row is not None and (row["incarnation"], row["pid"]) == (self.incarnation, self.pid)
