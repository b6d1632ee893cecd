"""Reading a database's WAL position and the other inputs of the lag estimate."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from dataclasses import replace
from typing import Final

from proxy import errors
from proxy.postgres import Connection, Database, read_query
from proxy.postgres.dedicated import DedicatedConnection
from proxy.postgres.errors import FUNCTION_UNAVAILABLE
from proxy.postgres.parameters import APPLICATION_NAME
from proxy.postgres.position import ServerPosition, read_position
from proxy.replication.heartbeat import Heartbeat, read_heartbeat
from proxy.replication.lag import ReceiverStatus, ReplicationSample, SubscriptionState

# Rate limit for position queries, regardless of the number of callers.
MIN_QUERY_INTERVAL_SECONDS: Final = 0.005
# How long a position is trusted. A server that has restarted may be further behind.
POSITION_TTL_SECONDS: Final = 1.0
# How often to retry the functions that a server has rejected.
FULL_QUERY_INTERVAL_SECONDS: Final = 60.0

_MULTIPLE_SERVERS: Final = (
    "connections lead to different servers: point each node's URI at a single server"
)


class ReplicationReader:
    """Queries a database's replication state over the monitor's connection."""

    def __init__(self, database: Database, connection: DedicatedConnection) -> None:
        self._database = database
        self._connection = connection
        self._lock = asyncio.Lock()
        self._heartbeat: Heartbeat | None = None
        self._result: ServerPosition | errors.MetastoreError | None = None
        self._queried_at = 0.0
        self._full_query_at = 0.0

    @property
    def last_position(self) -> ServerPosition | None:
        """The result of the latest position query, or None if it failed."""
        return self._result if isinstance(self._result, ServerPosition) else None

    async def sample(self) -> ReplicationSample:
        """Collect the inputs for one lag estimate.

        Raises:
            MetastoreError: The database could not be queried.
        """
        requested_at = time.monotonic()
        if self._database.needs_primary:
            position = await self.read_position()
            return ReplicationSample(requested_at, time.monotonic(), position)
        async with self._connection.acquire() as connection:
            self._heartbeat = await read_heartbeat(connection)
        position = await self.read_position()
        receiver = None
        has_writer = None
        subscription = SubscriptionState.NONE
        async with self._connection.acquire() as connection:
            with suppress(*FUNCTION_UNAVAILABLE):
                if position.in_recovery:
                    receiver = await _read_receiver(connection)
                else:
                    subscription = await _read_subscription(connection)
                    # A pooler renames its server sessions for every client.
                    if not self._database.uri.is_pooled:
                        has_writer = await _has_writer(connection)
        return ReplicationSample(
            requested_at,
            time.monotonic(),
            position,
            self._heartbeat,
            receiver,
            subscription,
            has_writer,
        )

    async def read_position(self) -> ServerPosition:
        """Return a position queried after this call began. Concurrent calls share one query.

        Raises:
            MetastoreError: The database could not be queried.
        """
        called_at = time.monotonic()
        async with self._lock:
            if self._result is None or self._queried_at < called_at:
                await asyncio.sleep(
                    self._queried_at + MIN_QUERY_INTERVAL_SECONDS - time.monotonic()
                )
                started = time.monotonic()
                try:
                    self._result = await self._query_position()
                except errors.MetastoreError as error:
                    self._result = error
                self._queried_at = started
            if isinstance(self._result, errors.MetastoreError):
                raise self._result
            return self._result

    async def wait_for_position(self, lsn: int, timeout: float) -> bool:
        """Wait until the database has replayed the WAL up to `lsn`.

        Returns:
            False if it is still behind after `timeout` seconds.

        Raises:
            MetastoreError: The database is unreachable or does not expose its position.
        """
        if self._has_recently_reached(lsn):
            return True
        deadline = time.monotonic() + timeout
        while True:
            position = await self.read_position()
            if position.lsn is None:
                if self._database.needs_primary:
                    # A primary is up to date by definition.
                    return True
                raise errors.Db(position.lsn_error or "the WAL position is unavailable")
            if position.lsn >= lsn:
                return True
            remaining = deadline - time.monotonic()
            if remaining <= 0:
                return False
            await asyncio.sleep(min(MIN_QUERY_INTERVAL_SECONDS, remaining))

    def _has_recently_reached(self, lsn: int) -> bool:
        position = self.last_position
        if position is None or position.lsn is None or position.lsn < lsn:
            return False
        return (
            time.monotonic() - self._queried_at < POSITION_TTL_SECONDS
            and self._connection.is_open
            and self._database.is_connected_only_to(position.incarnation)
        )

    async def _query_position(self) -> ServerPosition:
        previous = self.last_position
        if time.monotonic() - self._full_query_at > FULL_QUERY_INTERVAL_SECONDS:
            previous = None
            self._full_query_at = time.monotonic()
        async with self._connection.acquire() as connection:
            position = await read_position(connection, previous)
        heartbeat = self._heartbeat
        if position.in_recovery and heartbeat and not heartbeat.is_foreign_to(position):
            # Most roles cannot see which timeline a standby follows, but the heartbeat shows it.
            position = replace(position, timeline=max(position.timeline, heartbeat.timeline))
        if not self._database.is_connected_only_to(position.incarnation):
            return replace(position, lsn=None, lsn_error=_MULTIPLE_SERVERS)
        return position


async def _read_receiver(connection: Connection) -> ReceiverStatus:
    (row,) = await connection.fetch(read_query(__package__, "receiver"))
    return ReceiverStatus(**row)


async def _read_subscription(connection: Connection) -> SubscriptionState:
    is_running = await connection.fetchval(read_query(__package__, "subscription"))
    if is_running is None:
        return SubscriptionState.NONE
    return SubscriptionState.RUNNING if is_running else SubscriptionState.STOPPED


async def _has_writer(connection: Connection) -> bool:
    sql = read_query(__package__, "has_writer")
    return bool(await connection.fetchval(sql, APPLICATION_NAME))
