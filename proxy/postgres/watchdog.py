"""Diagnosis of requests that hold a connection for a long time.

TCP timeouts detect an unreachable server, but not a session that was lost behind a TCP proxy, since
the proxy keeps acknowledging packets. Such a connection is closed here, and only if the server
confirms that it is not working on the request.
"""

from __future__ import annotations

import logging
import time
from dataclasses import dataclass
from typing import Final

from proxy.postgres.database import Database
from proxy.postgres.dedicated import DedicatedConnection
from proxy.postgres.queries import read_query

SLOW_REQUEST_SECONDS: Final = 4.0

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class SessionActivity:
    """The server's view of a session.

    Attributes:
        pid: The server process.
        incarnation: The server that was queried, as in `ServerPosition`.
        is_inactive: Whether the session no longer exists, or has been idle for several seconds.
        waits_for_standby: Whether a commit is waiting for a synchronous standby.
        blocked_by: The processes that hold a lock the session is waiting for, if any.
    """

    pid: int
    incarnation: str
    is_inactive: bool
    waits_for_standby: bool
    blocked_by: str | None


async def check_slow_sessions(
    database: Database, monitor_connection: DedicatedConnection
) -> list[SessionActivity]:
    """Return what slow requests are waiting for, and close connections whose session is lost.

    Raises:
        MetastoreError: The server could not be queried.
    """
    cutoff = time.monotonic() - SLOW_REQUEST_SECONDS
    slow = {
        connection: server.position
        for connection, server in database.connector.open_connections.items()
        if connection.acquired_at is not None and connection.acquired_at < cutoff
    }
    if not slow:
        return []
    pids = [position.backend_pid for position in slow.values()]
    async with monitor_connection.acquire() as observer:
        rows = await observer.fetch(read_query(__package__, "health/sessions"), pids)
    sessions = {row["pid"]: SessionActivity(**row) for row in rows}
    for connection, position in slow.items():
        session = sessions[position.backend_pid]
        if connection.is_closed() or not session.is_inactive:
            continue
        # Behind a pooler or load balancer, the PID may belong to an unrelated session.
        is_same_session = (
            not database.uri.is_pooled
            and connection.get_server_pid() == session.pid
            and position.incarnation == session.incarnation
        )
        is_same_request = connection.acquired_at is not None and connection.acquired_at < cutoff
        if is_same_session and is_same_request:
            log.warning("closing a connection whose database session was lost")
            connection.terminate()
    return list(sessions.values())
