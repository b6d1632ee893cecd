"""Read-only SQLite connections, and the threads that run expensive queries on them."""

from __future__ import annotations

import asyncio
import sqlite3
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, TypeAlias, TypeVar

import msgspec

from proxy import errors
from proxy.cache.failures import DamagedFileError, classify, result_code

T = TypeVar("T")
Read: TypeAlias = Callable[[sqlite3.Connection], T]

# A read that takes longer on the event loop is interrupted and restarted in a thread.
INLINE_BUDGET_SECONDS: Final = 0.003
_QUERY_THREADS: Final = 2
# Sending a message takes this many iterations anyway, so a single transfer is not slowed down.
_BULK_TURN_ITERATIONS: Final = 4
# SQLite instructions between checks for interruption. In a thread, each check waits for the GIL.
_INLINE_CHECK_INSTRUCTIONS: Final = 1000
_THREAD_CHECK_INSTRUCTIONS: Final = 200_000
# Each connection has its own caches, so these three limit the memory that reads retain.
_MAX_IDLE_CONNECTIONS: Final = 4
_MAX_STATEMENT_CACHE_BYTES: Final = 2 * 1024 * 1024
_PRAGMAS: Final = "PRAGMA temp_store = MEMORY; PRAGMA cache_size = -1024;"
# A generous estimate of the size of a compiled statement.
_BYTES_PER_SQL_CHARACTER: Final = 16


class _InterruptedError(Exception):
    """A read was stopped by its progress handler."""


class ReadConnection(sqlite3.Connection):
    """A connection that estimates the size of its statement cache.

    `sqlite3` limits only the number of cached statements, and each keeps its last parameters.
    Requests determine both, and only closing the connection frees them.

    Workaround for CPython (last checked with 3.11.7): see `test_crafted_searches`.

    Attributes:
        statement_cache_bytes: The estimate, which also counts statements that have been evicted.
    """

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.statement_cache_bytes = 0
        self._bytes_by_statement: dict[str, int] = {}

    def execute(self, sql: str, parameters: Any = (), /) -> sqlite3.Cursor:
        """Run a statement, and record what it will keep in memory."""
        size = _BYTES_PER_SQL_CHARACTER * len(sql)
        for value in parameters.values() if isinstance(parameters, dict) else parameters:
            if isinstance(value, str):
                size += len(value)
        self.statement_cache_bytes += size - self._bytes_by_statement.get(sql, 0)
        self._bytes_by_statement[sql] = size
        return super().execute(sql, parameters)


class ReadPool:
    """Runs reads on a cache file, using connections and threads that nothing else shares.

    Most reads take less time than a handoff to a thread, so they run on the event loop.
    Every method raises `Unavailable` if SQLite fails or the pool is closed. A read can also raise
    `DamagedFileError` itself, which is reported and translated in the same way.

    Attributes:
        has_found_damage: Whether any read has found the file to be damaged.
    """

    def __init__(self, path: Path, on_damage: Callable[[DamagedFileError], None]) -> None:
        self._uri = f"{path.absolute().as_uri()}?mode=ro"
        self.has_found_damage = False
        self._on_damage = on_damage
        self._idle: deque[ReadConnection] = deque()
        self._is_closed = False
        self._executor = ThreadPoolExecutor(_QUERY_THREADS, "cache-query")
        self._bulk_turn = asyncio.Lock()

    async def run(self, read: Read[T], snapshot: ReadConnection | None = None) -> T:
        """Run a read on the event loop or, if it turns out to be expensive, in a thread.

        Args:
            read: A function that runs queries. It may be interrupted and called again. Without
                `snapshot`, it may begin a transaction, which ends when it returns.
            snapshot: A connection from `snapshot`, if several reads must see the same data.
        """
        deadline = time.monotonic() + INLINE_BUDGET_SECONDS
        try:
            return self._execute(
                read, snapshot, lambda: time.monotonic() > deadline, _INLINE_CHECK_INSTRUCTIONS
            )
        except _InterruptedError:
            return await self.run_in_thread(read, snapshot)

    async def run_bulk(self, read: Read[T]) -> T:
        """Run one step of a long transfer.

        Transfers take turns, and each turn lasts several iterations of the event loop. The delay
        that they add to small reads therefore does not grow with their number.
        """
        await self._bulk_turn.acquire()
        self._end_turn_after(_BULK_TURN_ITERATIONS)
        return await self.run(read)

    @contextmanager
    def snapshot(self) -> Iterator[ReadConnection]:
        """Open a read transaction. It delays checkpoints, so never wait for a caller inside it."""
        connection = self._acquire()
        try:
            connection.execute("BEGIN")
            yield connection
        finally:
            self._release(connection)

    def close(self) -> None:
        """Close idle connections and interrupt running reads, which then close theirs."""
        self._is_closed = True
        self._executor.shutdown(wait=False)
        self._close_idle()

    async def run_in_thread(self, read: Read[T], snapshot: ReadConnection | None = None) -> T:
        """Run a read that is known to be expensive. See `run` for the arguments."""
        self._check_open()
        canceled = threading.Event()

        def should_stop() -> bool:
            return canceled.is_set() or self._is_closed

        job = self._executor.submit(
            self._execute, read, snapshot, should_stop, _THREAD_CHECK_INSTRUCTIONS
        )
        try:
            return await asyncio.wrap_future(job)
        except _InterruptedError:
            raise errors.Unavailable("the cache is closed") from None
        except asyncio.CancelledError:
            canceled.set()
            # The caller is about to release its snapshot, which the thread may still be using.
            while snapshot is not None and not job.done():
                with suppress(asyncio.CancelledError, Exception):
                    await asyncio.wrap_future(job)
            raise

    def _end_turn_after(self, iterations: int) -> None:
        if iterations == 0:
            self._bulk_turn.release()
        else:
            asyncio.get_running_loop().call_soon(self._end_turn_after, iterations - 1)

    def _execute(
        self,
        read: Read[T],
        snapshot: ReadConnection | None,
        should_stop: Callable[[], bool],
        check_instructions: int,
    ) -> T:
        connection = snapshot or self._acquire()
        connection.set_progress_handler(should_stop, check_instructions)
        try:
            return read(connection)
        except sqlite3.Error as error:
            if result_code(error) == sqlite3.SQLITE_INTERRUPT:
                raise _InterruptedError from None
            raise self._translate(classify(error)) from error
        except DamagedFileError as error:
            raise self._translate(error) from error
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise self._translate(DamagedFileError(error)) from error
        finally:
            connection.set_progress_handler(None, 0)
            if snapshot is None:
                self._release(connection)

    def _acquire(self) -> ReadConnection:
        self._check_open()
        try:
            return self._idle.pop()
        except IndexError:
            return self._connect()

    def _connect(self) -> ReadConnection:
        try:
            connection = sqlite3.connect(
                self._uri,
                uri=True,
                isolation_level=None,
                check_same_thread=False,
                factory=ReadConnection,
            )
        except sqlite3.Error as error:
            raise self._translate(classify(error)) from error
        try:
            connection.executescript(_PRAGMAS)
        except sqlite3.Error as error:
            connection.close()
            raise self._translate(classify(error)) from error
        return connection

    def _translate(self, error: Exception) -> errors.Unavailable:
        """Report any damage, and return an error that sends the read elsewhere."""
        if isinstance(error, DamagedFileError):
            self.has_found_damage = True
            self._on_damage(error)
        return errors.Unavailable(f"cannot read the cache: {error}")

    def _release(self, connection: ReadConnection) -> None:
        connection.rollback()
        is_small = connection.statement_cache_bytes <= _MAX_STATEMENT_CACHE_BYTES
        if is_small and len(self._idle) < _MAX_IDLE_CONNECTIONS:
            self._idle.append(connection)
        else:
            connection.close()
        if self._is_closed:
            self._close_idle()

    def _close_idle(self) -> None:
        # Another thread can empty the queue between a length check and `pop`.
        with suppress(IndexError):
            while True:
                self._idle.pop().close()

    def _check_open(self) -> None:
        if self._is_closed:
            raise errors.Unavailable("the cache is closed")
