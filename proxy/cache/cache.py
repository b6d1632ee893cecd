"""Keeps the local copy up to date, whatever happens to the database."""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from collections.abc import Callable
from time import monotonic
from typing import Final

from proxy import errors
from proxy.cache.follower import Follower, LostTrackError
from proxy.cache.reader import CacheReader
from proxy.cache.store import Store, in_thread
from proxy.metastore.list_splits import DEFAULT_MAX_MESSAGE_SIZE
from proxy.postgres import Connection, Database
from proxy.postgres.errors import DRIVER_ERRORS
from proxy.problems import Problem, ProblemCode
from proxy.routing.cache_status import CacheState, CacheStatus
from proxy.routing.freshness import Freshness

# Seconds between two polls, at least.
PAUSE: Final = 0.35
# Seconds until another attempt: to connect, and after other failures, which double it.
RETRY_PAUSE: Final = 1.0
MAX_RETRY_PAUSE: Final = 60.0
TIMEOUT: Final = 30.0
# Where connections of the pool are on another server, the copy looks for it as often. Not sooner: a
# name may stand for several servers, and each change of the server has the copy loaded anew.
RECONNECT_INTERVAL: Final = 10.0
# Seconds by which a poll may be late, and how much later that is worth a warning.
SLACK: Final = 10.0
WARN_AFTER: Final = 50.0
# What can be expected to fail.
_EXPECTED: Final = (*DRIVER_ERRORS, sqlite3.Error, LostTrackError)

_NO_COPY: Final = "searches load the database, as there is no local copy of what they ask for"
_OLD_COPY: Final = (
    "the local copy grows old. When it is 30 minutes old searches begin to fail, as Quickwit then "
    "deletes the files of splits that were merged"
)

_log = logging.getLogger(__name__)


class Cache:
    """Indexes and published splits of a database, kept up to date while `run` runs.

    freshness   as of when the copy has everything; None without a copy, or while that is unknown
    problem     why the copy does not follow; "" while it does
    answered    how many calls it has answered
    """

    def __init__(
        self,
        database: Database,
        freshness: Callable[[], Freshness | None],
        folder: str | None = None,
        *,
        max_message_size: int = DEFAULT_MAX_MESSAGE_SIZE,
    ) -> None:
        """Prepare a copy in a file in `folder`; None is the system's for temporary files.

        `freshness` says how fresh the database is.
        """
        self.freshness: Freshness | None = None
        self.problem = "it is being loaded"
        self.answered = 0
        self._database = database
        self._get_freshness = freshness
        self._folder = folder
        self._max_message_size = max_message_size
        self._follower: Follower | None = None
        self._failures = 0
        # When the next poll is late.
        self._due = monotonic() + SLACK

    @property
    def is_loaded(self) -> bool:
        """Whether there is a copy, of whatever age."""
        return self._follower is not None

    @property
    def splits(self) -> int:
        """How many splits the copy has."""
        return 0 if self._follower is None else self._follower.store.splits

    @property
    def lag(self) -> float | None:
        """How old the copy may be now, in seconds; None is unknown."""
        return None if self.freshness is None else self.freshness.lag(monotonic())

    @property
    def is_following(self) -> bool:
        """Whether the copy keeps up with the database, which it may fail to for some seconds."""
        return monotonic() < self._due

    @property
    def warning(self) -> str:
        """What is lost as the copy has not followed for a minute; "" while it does."""
        if not self.problem or monotonic() < self._due + WARN_AFTER:
            return ""
        return f"{_NO_COPY if self._follower is None else _OLD_COPY}: {self.problem}"

    @property
    def status(self) -> CacheStatus:
        """The current state of the cache."""
        code = ProblemCode.CACHE_SYNC_FAILED if self.is_loaded else ProblemCode.CACHE_LOADING
        return CacheStatus(
            state=CacheState.AVAILABLE if self.is_loaded else CacheState.LOADING,
            problem=Problem(code, self.problem) if self.problem else None,
            freshness=self.freshness,
            is_in_sync=self.is_following,
            split_count=self.splits,
        )

    @property
    def reader(self) -> CacheReader | None:
        """The reader of the cache file, or None if there is none to serve."""
        return None if self._follower is None else self._reader

    # Following

    async def run(self) -> None:
        """Follow the database until cancelled, whatever fails."""
        try:
            while True:
                pause = 0.0
                try:
                    await self._follow()
                except errors.Connection as error:
                    self._report(str(error))
                    pause = RETRY_PAUSE
                except Exception as error:
                    self._report(self._database.explain(error))
                    pause = min(RETRY_PAUSE * 2**self._failures, MAX_RETRY_PAUSE)
                    self._failures = min(self._failures + 1, 16)
                    if not isinstance(error, _EXPECTED):
                        _log.exception("unexpected error while following the database")
                await asyncio.sleep(pause)
        finally:
            await self._replace(None)

    def _report(self, problem: str) -> None:
        if problem != self.problem:
            _log.info("the local copy does not follow", extra={"reason": problem})
            self.problem = problem

    async def _follow(self) -> None:
        """Follow over one connection until it fails, or the pool's are on another server."""
        connection = await self._database.connect("metastore-proxy-cache", command_timeout=TIMEOUT)
        reconnect_at = monotonic() + RECONNECT_INTERVAL
        try:
            while True:
                started = monotonic()
                follower = await self._update(connection)
                self.problem, self._failures = "", 0
                if monotonic() > reconnect_at and not self._database.is_connected_only_to(
                    follower.last.server
                ):
                    return
                pause = max(started + PAUSE - monotonic(), follower.pause)
                self._due = monotonic() + pause + SLACK
                await asyncio.sleep(pause)
        finally:
            connection.terminate()

    async def _update(self, connection: Connection) -> Follower:
        """Bring the copy up to date, or make a new one."""
        follower = self._follower
        if follower is not None and not follower.store.is_broken:
            try:
                # A copy loses nothing when the age of the database becomes unknown.
                self.freshness = await self._poll(follower, connection) or self.freshness
                return follower
            except LostTrackError as reason:
                _log.info("loading the local copy anew", extra={"reason": str(reason)})
        started, store = monotonic(), Store()
        try:
            await in_thread(store.open, self._folder)
            follower = Follower(store)
            await follower.load(connection)
            freshness = await self._poll(follower, connection)
        except BaseException as error:
            await in_thread(store.close)
            if getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL:
                # There may be room for one copy, and the old one will never follow again.
                await self._replace(None)
            raise
        await self._replace(follower, freshness)
        facts = {"splits": store.splits, "seconds": round(monotonic() - started, 2)}
        _log.info("the local copy is loaded", extra=facts)
        return follower

    async def _poll(self, follower: Follower, connection: Connection) -> Freshness | None:
        """Follow once, and return as of when the store then has everything; None is unknown."""
        # Before the poll, which then finds at least what the database had, if it is that server.
        freshness = (
            self._get_freshness()
            if self._database.is_connected_only_to(follower.last.server)
            else None
        )
        await follower.follow(connection)
        return freshness

    async def _replace(self, follower: Follower | None, freshness: Freshness | None = None) -> None:
        previous, self._follower, self.freshness = self._follower, follower, freshness
        if follower is not None:
            self._reader: CacheReader = CacheReader(follower.store.path, _log.warning)
        if previous is not None:
            await in_thread(previous.store.close)
