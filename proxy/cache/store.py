"""The SQLite file of a local copy: one task writes, many lists read, each from one snapshot."""

from __future__ import annotations

import asyncio
import fcntl
import math
import shutil
import sqlite3
import tempfile
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from proxy import errors
from proxy.cache.columns import encode_tags
from proxy.metastore import documents
from proxy.metastore.split_rows import SplitRow, render_split
from proxy.postgres.queries import read_query

T = TypeVar("T")

PREFIX: Final = "metastore-proxy-cache-"
SETTINGS: Final = """
PRAGMA page_size = 16384;
PRAGMA journal_mode = WAL;
PRAGMA journal_size_limit = 67108864;
PRAGMA synchronous = OFF;
PRAGMA temp_store = MEMORY;
"""


class Store:
    """Indexes and published splits in a new file. Until `close` no other process deletes it.

    Raises `sqlite3.Error` or `OSError` where the file cannot be written. `is_broken` is set when it
    could not be read. `splits` is how many it has.
    """

    def __init__(self) -> None:
        self.is_broken = self._is_closed = False
        self.splits = 0
        self._idle: list[sqlite3.Connection] = []
        self._resources = ExitStack()

    def open(self, folder: str | None) -> None:
        """Make the file in `folder`; None is the system's folder for temporary files."""
        folder = folder or tempfile.gettempdir()
        Path(folder).mkdir(parents=True, exist_ok=True)
        _delete_leftovers(folder)
        self._directory = Path(tempfile.mkdtemp(prefix=PREFIX, dir=folder))
        self._resources.callback(shutil.rmtree, self._directory, ignore_errors=True)
        self.path = self._directory / "copy.sqlite"
        lock = self._resources.enter_context((self._directory / "lock").open("w"))
        fcntl.flock(lock, fcntl.LOCK_EX)
        self._writer = self._resources.enter_context(closing(self._connect()))
        self._writer.executescript(read_query(__package__, "schema"))

    def _connect(self) -> sqlite3.Connection:
        connection = sqlite3.connect(
            self._directory / "copy.sqlite", isolation_level=None, check_same_thread=False
        )
        connection.row_factory = sqlite3.Row
        connection.executescript(SETTINGS)
        return connection

    def close(self) -> None:
        """Delete the file, also after `open` has failed. Lists that have begun go on reading it."""
        self._is_closed = True
        while self._idle:
            self._idle.pop().close()
        self._resources.close()

    async def read(
        self, sql: str, values: Sequence[object], *, batch_rows: int
    ) -> AsyncGenerator[list[sqlite3.Row], None]:
        """Yield the rows of a statement, all of one snapshot. `Unavailable` when that fails."""
        try:
            with self._lend_cursor() as cursor:
                run = partial(in_thread, stop=cursor.connection.interrupt)
                rows = await run(lambda: cursor.execute(sql, values).fetchmany(batch_rows))
                while len(rows) == batch_rows:
                    yield rows
                    rows = await run(cursor.fetchmany, batch_rows)
                if rows:
                    yield rows
        except (sqlite3.Error, OverflowError) as error:
            # This code blames the statement, as for too deep a filter, unless the file is gone.
            code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR)
            self.is_broken |= code != sqlite3.SQLITE_ERROR or "no such table" in str(error)
            raise errors.Unavailable(f"the local copy cannot be read: {error}") from error

    @contextmanager
    def _lend_cursor(self) -> Iterator[sqlite3.Cursor]:
        connection = self._idle.pop() if self._idle else self._connect()
        cursor = connection.cursor()
        try:
            yield cursor
        finally:
            # Ends the snapshot.
            cursor.close()
            if self._is_closed:
                connection.close()
            else:
                self._idle.append(connection)

    # These take time: call them `in_thread`.

    def write(
        self,
        *,
        indexes: Sequence[Any] = (),
        splits: Sequence[Any] = (),
        kept: Sequence[str] | None = None,
        cleared: str | None = None,
    ) -> None:
        """Make some changes, which readers see all at once.

        indexes   rows of the query `indexes`
        splits    rows of the query `splits`; splits that are not published are removed
        kept      the UIDs of all indexes; other indexes are removed with their splits
        cleared   the UID of an index whose splits are removed first
        """
        with self._writer as writer:
            writer.execute("BEGIN")
            writer.execute("DELETE FROM splits WHERE index_uid = ?", (cleared,))
            writer.executemany("INSERT OR REPLACE INTO indexes VALUES (?, ?, ?, ?, ?)", indexes)
            keys = ((index_uid, split_id) for _, _, index_uid, _, _, split_id, *_ in splits)
            writer.executemany("DELETE FROM splits WHERE index_uid = ? AND split_id = ?", keys)
            published = [_split_values(row) for row in splits if row[0] == "Published"]
            writer.executemany(
                "INSERT INTO splits VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, NULL)", published
            )
            writer.execute(read_query(__package__, "add_to_totals"), (len(published),))
            if kept is not None:
                sql = read_query(__package__, "find_deleted")
                gone = writer.execute(sql, (documents.encode(kept),)).fetchall()
                writer.executemany("DELETE FROM splits WHERE index_uid = ?", gone)
                writer.executemany("DELETE FROM indexes WHERE index_uid = ?", gone)
        (self.splits,) = writer.execute("SELECT coalesce(sum(splits), 0) FROM totals").fetchone()

    def totals(self, column: str) -> set[tuple[Any, ...]]:
        """Return of each index with splits its UID, their number, and the sum of a column."""
        sql = f"SELECT index_uid, splits, {column} FROM totals"  # noqa: S608 - one of two names
        return set(map(tuple, self._writer.execute(sql)))


async def in_thread(
    function: Callable[..., T],
    *arguments: object,
    stop: Callable[[], None] = lambda: None,
    **options: object,
) -> T:
    """Run a function in a thread. Cancelled, call `stop` until it ends: it uses a connection."""
    work = partial(function, *arguments, **options)
    running = asyncio.get_running_loop().run_in_executor(None, work)
    try:
        return await asyncio.shield(running)
    except asyncio.CancelledError:
        while not running.done():
            stop()
            with suppress(asyncio.CancelledError):
                await asyncio.wait({running}, timeout=0.1)
        # Of no interest any more, but logged unless it is taken.
        running.exception()
        raise


def _split_values(row: Any) -> tuple[object, ...]:
    """Return the values of a published split for the table `splits`."""
    try:
        text: bytes | str = render_split(SplitRow(*row[:5])).encode()
    except errors.MetastoreError as error:
        # Lists that have the split fail with this reason.
        text = str(error)
    _, _, index_uid, _, _, split_id, start, end, tags, size, xmin = row
    start, end = -math.inf if start is None else start, math.inf if end is None else end
    reach = 1 << int(max(0, end - start)).bit_length() if end - start < 2**62 else math.inf
    # The database stores no text with this character.
    all_tags = encode_tags([tag for tag in tags if isinstance(tag, str)])
    return index_uid, split_id, reach, end, start, all_tags, size, xmin, text


def _delete_leftovers(folder: str) -> None:
    """Delete the files of processes that were killed: nobody has locked them."""
    for directory in Path(folder).glob(f"{PREFIX}*"):
        with suppress(OSError), (directory / "lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            shutil.rmtree(directory)
