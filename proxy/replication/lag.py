"""How far a node's database is in the WAL, and how old its data may be.

The age comes from the heartbeat (see `proxy.replication.heartbeat`). Unlike the time since
`pg_last_xact_replay_timestamp()` it does not grow on a standby of an idle primary, and it does grow
when the WAL receiver has stopped. Where nobody writes a heartbeat, as beside Quickwit's own nodes,
the standby's view of itself gives an estimate. Times are in seconds.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from dataclasses import replace
from time import monotonic
from typing import Final, NamedTuple

import asyncpg

from proxy import errors
from proxy.postgres.pool import Database, DedicatedConnection
from proxy.postgres.position import REFUSALS, Position, read_position
from proxy.postgres.queries import read_query
from proxy.replication.heartbeat import HEARTBEAT_KEY, Heartbeat, parse_heartbeat
from proxy.routing.freshness import Freshness, LagSource

# Questions for the position begin at least this far apart, however many callers there are.
SPACING: Final = 0.005
# How long a position that was reached is known to be: a server that came back may have less.
MEMORY: Final = 1.0
# How long a clock is taken to be ahead after it was last seen to be: clocks get set right.
SKEW_MEMORY: Final = 600.0
# Seconds until a server that refused part of the question is asked for all of it again.
ASK_AGAIN: Final = 60.0
# After so long nobody writes the heartbeat any more. Before, the standby may be cut off: it notices
# that itself within a minute (`wal_receiver_timeout`).
HEARTBEAT_MEMORY: Final = 120.0
_SEVERAL_SERVERS: Final = (
    "connections are on different servers: name one server in the URI of each node"
)


class PositionReader:
    """Reads the position and the heartbeat that the server of a `Database` shows."""

    def __init__(self, database: Database) -> None:
        self.connection = DedicatedConnection(database, "metastore-proxy-monitor")
        self.heartbeat: Heartbeat | None = None
        self._database = database
        self._lock = asyncio.Lock()
        self._asked_at = 0.0
        self._asked_in_full_at = 0.0
        self._answer: Position | errors.MetastoreError | None = None

    @property
    def last(self) -> Position | None:
        """The last answer; None when there was none."""
        return self._answer if isinstance(self._answer, Position) else None

    async def read(self) -> Position:
        """Return a position that was asked for after this call. `MetastoreError` without an answer.

        Concurrent callers share a question.
        """
        called_at = monotonic()
        async with self._lock:
            if self._asked_at < called_at:
                await asyncio.sleep(self._asked_at + SPACING - monotonic())
                asked_at = monotonic()
                try:
                    self._answer = await self._ask()
                except errors.MetastoreError as error:
                    self._answer = error
                self._asked_at = asked_at
            answer = self._answer
        if not isinstance(answer, Position):
            raise answer or errors.Unavailable("the database has not been asked yet")
        return answer

    async def _ask(self) -> Position:
        previous = self.last
        if monotonic() - self._asked_in_full_at > ASK_AGAIN:
            previous, self._asked_in_full_at = None, monotonic()
        async with self.connection.use() as connection:
            position = await read_position(connection, previous)
        if position.in_recovery and self.heartbeat is not None:
            # Which was read before. Few users may ask a standby for the timeline that it follows.
            timeline = max(position.timeline, self.heartbeat.timeline)
            position = replace(position, timeline=timeline)
        if self._database.is_connected_only_to(position.incarnation):
            return position
        return replace(position, lsn=None, refusal=_SEVERAL_SERVERS)

    async def read_heartbeat(self) -> Heartbeat | None:
        """Return the heartbeat that the server shows; None without one."""
        async with self.connection.use() as connection:
            self.heartbeat = None
            # The check of the schema says it when the table is missing, or may not be read.
            with suppress(asyncpg.UndefinedTableError, asyncpg.InsufficientPrivilegeError):
                row = await connection.fetchrow(
                    read_query("proxy.postgres", "heartbeat/read"), HEARTBEAT_KEY
                )
                self.heartbeat = parse_heartbeat(row["value"] if row else None)
        return self.heartbeat

    async def read_standby_view(self) -> StandbyView | None:
        """Return what a standby knows of its lag; None when it refuses to tell."""
        async with self.connection.use() as connection:
            with suppress(*REFUSALS):
                sql = read_query("proxy.postgres", "replication/standby_view")
                if row := await connection.fetchrow(sql):
                    return StandbyView(**row)
        return None

    async def read_waits(self, application_name: str) -> dict[int, Wait]:
        """Return what the statements of this user and application wait for, by process."""
        async with self.connection.use() as connection:
            sql = read_query("proxy.postgres", "replication/waits")
            return {
                row["pid"]: Wait(**row) for row in await connection.fetch(sql, application_name)
            }

    async def wait_for(self, lsn: int, timeout: float) -> bool:
        """Wait until the database has everything up to `lsn`; return False after `timeout`.

        `MetastoreError` when the database does not answer, or does not tell its position.
        """
        deadline = monotonic() + timeout
        last = self.last
        if last is not None and last.lsn is not None and last.lsn >= lsn:
            is_recent = monotonic() - self._asked_at < MEMORY
            if (
                is_recent
                and self.connection.is_open
                and self._database.is_connected_only_to(last.incarnation)
            ):
                return True
        while True:
            position = await self.read()
            if position.lsn is None:
                if self._database.needs_primary:
                    # What a primary shows is the newest there is.
                    return True
                raise errors.Db(position.refusal or "the database does not tell its position")
            if position.lsn >= lsn:
                return True
            if monotonic() >= deadline:
                return False
            await asyncio.sleep(min(SPACING, max(0.0, deadline - monotonic())))


class Wait(NamedTuple):
    """What a server process is doing.

    is_idle        whether it has had no statement for a while
    needs_standby  whether its commit waits for a synchronous standby
    lock_holder    who has a lock that its statement waits for; None for nobody
    """

    pid: int
    is_idle: bool
    needs_standby: bool
    lock_holder: str | None


class StandbyView(NamedTuple):
    """What a standby knows of its lag.

    received          the position up to which it has the WAL, or knows that there is more
    has_replayed_all  whether it shows everything up to there
    is_receiving      whether it is connected to its primary, as far as it knows
    commit_age        seconds since the last commit that it shows; None without one
    """

    received: int | None
    has_replayed_all: bool
    is_receiving: bool
    commit_age: float | None


class FreshnessEstimator:
    """Tells as of when a server's data is fresh, from what it shows. Pure: `now` is given.

    By the heartbeat, while somebody writes one. Where the primary's clock is known to be ahead of
    the server's, the difference is added: at least as far as a stamp lies in the future, and as the
    WAL sender's clock is ahead. A primary's clock that is behind makes the data look older.

    Else a standby tells by its own view, and what a primary shows is the newest there is.
    """

    def __init__(self) -> None:
        # How far the primary's clock was seen to be ahead, and when; only falling values.
        self._ahead: deque[tuple[float, float]] = deque()
        self._was_stamped = False
        self._last: tuple[int | None, float | None] = None, None

    def observe(
        self, position: Position, heartbeat: Heartbeat | None, view: StandbyView | None, now: float
    ) -> Freshness | None:
        """Return how fresh the data is that the server showed at `now`; None is unknown."""
        if heartbeat is not None:
            is_young = is_written(heartbeat, position)
            self._was_stamped |= is_young
            # A server that was promoted and left behind still shows the last stamp.
            if is_young or (self._was_stamped and not position.in_recovery):
                ahead = max(heartbeat.at - position.clock, position.sender_ahead or 0.0)
                age = position.clock - heartbeat.at + self._largest_ahead(ahead, now)
                return Freshness(now - max(0.0, age), LagSource.HEARTBEAT)
        if not position.in_recovery:
            return Freshness(now, LagSource.WAL)
        as_of = self._own_view(view, now)
        return None if as_of is None else Freshness(as_of, LagSource.STANDBY)

    def _own_view(self, view: StandbyView | None, now: float) -> float | None:
        """Return as of when a standby seems to be fresh: it cannot see what never arrived.

        It is up to date while nothing more arrives, and otherwise as old as its last commit.
        """
        received, as_of = self._last
        if view is None:
            as_of = None
        elif view.is_receiving and view.has_replayed_all and view.received == received:
            as_of = now
        elif view.commit_age is not None:
            committed_at = now - max(0.0, view.commit_age)
            as_of = committed_at if as_of is None else max(as_of, committed_at)
        self._last = view and view.received, as_of
        return as_of

    def _largest_ahead(self, ahead: float, now: float) -> float:
        seen = self._ahead
        while seen and seen[0][0] < now - SKEW_MEMORY:
            seen.popleft()
        while seen and seen[-1][1] <= ahead:
            seen.pop()
        seen.append((now, ahead))
        return max(0.0, seen[0][1])


def is_written(heartbeat: Heartbeat | None, position: Position) -> bool:
    """Whether somebody writes the heartbeat, as far as the server that shows it can tell."""
    return heartbeat is not None and position.clock - heartbeat.at < HEARTBEAT_MEMORY
