"""Fills a store with the rows of a database, and then keeps them as the database shows them.

A poll is one statement. It returns the rows of the transactions that the last snapshot did not
show. Every change of a split sets its `update_timestamp`, which limits what the database reads for
that. Readers of the store see a poll as a whole.

A poll misses splits that were marked and deleted since the last one, and changes that leave
`update_timestamp` alone. So the totals of each index are compared from time to time.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from time import monotonic
from typing import Any, Final, NamedTuple

from proxy.cache.store import Store, in_thread
from proxy.postgres import Connection
from proxy.postgres.queries import read_query

# Rows that are read at once.
PAGE_ROWS: Final = 2000
# So many changes are not followed: all is read again, in pages.
MAX_CHANGES: Final = 20_000
# How long a transaction may have waited for locks before its first change.
WAIT: Final = timedelta(seconds=10)
# Seconds between two comparisons, at least. So many times as long is the pause between two thorough
# ones, which read the whole table.
COMPARE_INTERVAL: Final = 8.0
THOROUGH_EVERY: Final = 30
# The part of a core of the database that comparisons take at most, as do polls without the index on
# `update_timestamp`. Polls with the index may take more: they are slow only after many writes.
SHARE: Final = 0.009
SHARE_WITH_INDEX: Final = 0.2

_INDEXES: Final = read_query(__package__, "indexes")
_SPLITS: Final = read_query(__package__, "splits")
_CHANGES: Final = (
    read_query(__package__, "changes").replace(":indexes", _INDEXES).replace(":splits", _SPLITS)
)
_PUBLISHED: Final = f"{_SPLITS} WHERE split_state = 'Published'"


class LostTrackError(Exception):
    """The changes since the last snapshot cannot be told: everything has to be read again."""


class Snapshot(NamedTuple):
    """What the database showed at one moment: the first columns of the query `changes`.

    Transactions below `xmin` had ended. Those from `xmax` on had not, and made their first change
    after `data_time`; None is unknown.
    """

    server: str = ""
    splits_table: int = 0
    xmin: int = 0
    xmax: int = 0
    data_time: datetime | None = None
    checksum: int | None = None


class Follower:
    """Keeps one store, from `load` on.

    last     the snapshot that the store is as of
    pause    seconds that the database has to rest after the last poll
    """

    def __init__(self, store: Store) -> None:
        self.store = store
        self.last = self._fence = Snapshot()
        self.pause = 0.0
        # The transactions that `last` does not show began after this time.
        self._since: datetime | None = None
        # Transactions from `last.xmin` on that the store has: an older one is still open.
        self._copied: set[int] = set()
        self._seconds = {"poll": 0.0, "comparison": 0.0}
        # Whether anything was written since the last comparison, and when the next ones are due.
        self._is_written = False
        self._compare_at = monotonic() + COMPARE_INTERVAL
        self._thorough_at = monotonic() + THOROUGH_EVERY * COMPARE_INTERVAL

    async def load(self, connection: Connection) -> None:
        """Read all indexes and published splits, in pages: a standby ends long statements.

        The store is whole after the next `follow`.
        """
        first = await self._read_changes(connection, limit=0)
        self._fence = Snapshot(*first[:5])
        self._advance(self._fence)
        if self.last.xmin < self.last.xmax:
            rows = await connection.fetch(read_query(__package__, "committed"), self.last.xmin)
            self._copied = {xid for (xid,) in rows}
        page = f"{_INDEXES} WHERE index_uid > $1 ORDER BY index_uid LIMIT $2"
        index_uid = ""
        while rows := await connection.fetch(page, index_uid, PAGE_ROWS):
            await in_thread(self.store.write, indexes=rows)
            index_uid = rows[-1]["index_uid"]
        key = "index_uid, split_id"
        page = f"{_PUBLISHED} AND ({key}) > ($1, $2) ORDER BY {key} LIMIT {PAGE_ROWS}"
        index_uid = split_id = ""
        while rows := await connection.fetch(page, index_uid, split_id):
            await in_thread(self.store.write, splits=rows)
            index_uid, split_id = rows[-1]["index_uid"], rows[-1]["split_id"]

    async def follow(self, connection: Connection) -> None:
        """Bring the store up to date. `LostTrackError` when everything has to be read again."""
        if monotonic() < (self._compare_at if self._is_written else self._thorough_at):
            await self._poll(connection)
            return
        async with connection.transaction(isolation="repeatable_read", readonly=True):
            await self._poll(connection)
            await self._compare(connection)

    async def _poll(self, connection: Connection) -> None:
        self.pause = 0.0
        changes = await self._read_changes(connection, limit=MAX_CHANGES)
        if changes is None:
            return
        new, last = Snapshot(*changes[:6]), self.last
        has_index, is_written, index_uids, indexes, splits, seconds = changes[6:]
        is_same = (new.server, new.splits_table) == (last.server, last.splits_table)
        if not is_same or new.xmax < last.xmax:
            raise LostTrackError("the database was restarted, restored or moved")
        if MAX_CHANGES in (len(indexes), len(splits)):
            raise LostTrackError("much has changed at once")
        if indexes or splits or index_uids is not None:
            await in_thread(self.store.write, indexes=indexes, splits=splits, kept=index_uids)
            self._copied.update(xid for *_, xid in (*indexes, *splits))
        self._advance(new)
        if is_written:
            self._is_written = True
            self.pause = self._cost("poll", seconds) / (SHARE_WITH_INDEX if has_index else SHARE)

    async def _read_changes(self, connection: Connection, *, limit: int) -> Any:
        last = self.last
        known = last.server, last.splits_table, last.xmin, self._copied, self._since, last.checksum
        return await connection.fetchrow(_CHANGES, *known, limit)

    def _advance(self, new: Snapshot) -> None:
        """Take the store for that of a new snapshot."""
        # The time of a snapshot bounds the next polls once all that was open then has ended.
        for earlier in (self._fence, new):
            if new.xmin >= earlier.xmax:
                self._since, self._fence = earlier.data_time and earlier.data_time - WAIT, new
        self._copied = {xid for xid in self._copied if (xid - new.xmin) % 2**32 < 2**31}
        self.last = new

    def _cost(self, statement: str, seconds: float) -> float:
        """Return the shorter of a statement's last two times: one may have waited for a lock."""
        before, self._seconds[statement] = self._seconds[statement], seconds
        return min(before, seconds)

    async def _compare(self, connection: Connection) -> None:
        """Read the splits again of each index whose totals differ from the database's."""
        started = monotonic()
        column = "size" if started < self._thorough_at else "xmin"
        try:
            theirs = await connection.fetch(read_query(__package__, f"totals_by_{column}"))
        finally:
            # Also after a failure: polls go on where the database is too slow for a comparison.
            pause = max(COMPARE_INTERVAL, self._cost("comparison", monotonic() - started) / SHARE)
            self._compare_at = started + pause
            if column == "xmin":
                self._thorough_at = started + THOROUGH_EVERY * pause
        ours = await in_thread(self.store.totals, column)
        for index_uid in {uid for uid, _, _ in ours.symmetric_difference(map(tuple, theirs))}:
            sql = f"{_PUBLISHED} AND index_uid = $1 LIMIT {MAX_CHANGES}"
            splits = await connection.fetch(sql, index_uid)
            if len(splits) == MAX_CHANGES:
                raise LostTrackError("a large index differs from the database")
            await in_thread(self.store.write, splits=splits, cleared=index_uid)
        self._is_written = False
