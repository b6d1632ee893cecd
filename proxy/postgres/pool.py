"""A pool of database connections on asyncpg's own, with the settings that our SQL relies on.

What it adds: a connection that was idle, or is to write, is tested before it is lent; a database
that is away for seconds is waited for; open connections are kept while the server refuses new ones;
and neither long lists nor writes take all connections. Times are in seconds.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    asynccontextmanager,
    contextmanager,
    nullcontext,
    suppress,
)
from dataclasses import dataclass, replace
from functools import partial
from time import monotonic, perf_counter
from typing import Any, Final

import asyncpg

from proxy import errors
from proxy.config import PoolSettings, PostgresUri
from proxy.postgres.connector import Connection, Server, ServerSelector
from proxy.postgres.errors import DRIVER_ERRORS, LOGIN_REFUSALS, explain
from proxy.redaction import redact
from proxy.rpcs import RPCS
from proxy.telemetry.calls import current_call

APPLICATION_NAME: Final = "quickwit-metastore"
EXHAUSTED: Final = "pool timed out while waiting for an open connection"

# A connection that was idle for longer is tested before it is lent; the test may take as long.
TEST_AFTER: Final = 1.0
# How long no other connection is tried after the server has refused one.
REFUSED_PAUSE: Final = 1.0
# How long a database that takes no connections is waited for.
MAX_WAIT: Final = 9.0
RETRY_PAUSE: Final = 0.1
# A wait for a connection that is logged.
SLOW_ACQUIRE: Final = 2.0
# How long a connection may take to end a cancelled statement and to roll back, before it is ended.
CLEANUP_TIMEOUT: Final = 2.0
# How long the next part of a long list may take: once it has begun, callers wait without limit.
BATCH_TIMEOUT: Final = 60.0
# How long after the return of a database callers come that waited for it.
RETURN_TIME: Final = 3.0

# What a page read out of order costs the planner; one in order costs it 1. The default of 4 has it
# read a whole table rather than parts, although the table is in memory.
PAGE_COST: Final = "1.1"

# What PgBouncer takes at start-up, whatever its version.
_POOLER_SETTINGS: Final = ("application_name", "client_encoding", "DateStyle", "TimeZone")

# What the driver raises behind a pooler that is taken for a server.
_POOLER_SIGNS: Final = (
    asyncpg.ProtocolViolationError,
    asyncpg.InvalidSQLStatementNameError,
    asyncpg.DuplicatePreparedStatementError,
)
# What a database answers that is away, starting, stopping or full. The driver raises
# `InternalClientError` for a connection that the server ends as soon as it is open.
_AWAY: Final = (
    OSError,
    asyncpg.InternalClientError,
    asyncpg.PostgresConnectionError,
    asyncpg.OperatorInterventionError,
    asyncpg.TooManyConnectionsError,
)

_log = logging.getLogger(__name__)


# The kernel ends a connection some 8 s after the other side has fallen silent.
_SOCKET_OPTIONS: Final = {
    "TCP_KEEPIDLE": 2,
    "TCP_KEEPINTVL": 2,
    "TCP_KEEPCNT": 3,
    "TCP_USER_TIMEOUT": 8000,
}


class TimedConnection(asyncpg.Connection):
    """A connection that knows its age, and since when it is idle in the pool, or lent."""

    def __init__(self, protocol: Any, transport: Any, *args: Any, **options: Any) -> None:
        super().__init__(protocol, transport, *args, **options)
        self.opened_at = monotonic()
        self.lent_at = self.idle_since = float("inf")
        open_socket = transport.get_extra_info("socket")
        if open_socket.family != socket.AF_UNIX:
            open_socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for name, value in _SOCKET_OPTIONS.items():
                # Some systems have fewer.
                if (option := getattr(socket, name, None)) is not None:
                    open_socket.setsockopt(socket.IPPROTO_TCP, option, value)

    def renew(self) -> None:
        """Take the connection for a new one."""
        self.opened_at = monotonic()

    def set_idle(self, is_idle: bool) -> None:
        """Record that the pool lends the connection, or has it back."""
        now = monotonic()
        self.idle_since, self.lent_at = (now, float("inf")) if is_idle else (float("inf"), now)


class _ConnectionReplaced(ConnectionError):
    """The pool had an old or dead connection, which it has ended: the next one will do."""


@dataclass(frozen=True)
class PoolStats:
    """The pool at one moment: open connections, those idle among them, the cap, and waiters."""

    open: int
    idle: int
    max: int
    waiting: int


class Database:
    """A pool of connections to one PostgreSQL server.

    With `needs_primary` no connection is on a standby; without it a standby is preferred, where the
    URI names several servers.
    """

    def __init__(
        self,
        uri: PostgresUri,
        settings: PoolSettings,
        *,
        read_only: bool,
        needs_primary: bool = False,
    ) -> None:
        self.uri = uri
        self.settings = settings
        self.read_only = read_only
        self.needs_primary = needs_primary
        # When a connection of the pool was last given back in order, which only an answer makes it.
        self.answered_at = 0.0
        self._away_until = 0.0
        # What the last attempt to connect has raised, and when.
        self._refusal: tuple[Exception | None, float] = None, 0.0
        self.selector = self._create_selector()
        # Open connections, with the server that each is on. Closed ones go when the next is opened.
        self._servers: dict[Any, Server] = {}
        self._pool: asyncpg.Pool[asyncpg.Record] | None = None
        self._waiting = 0
        # Two connections stay free for short reads.
        share = max(1, settings.max_connections - 2)
        self._streams, self._writes = asyncio.Semaphore(share), asyncio.Semaphore(share)

    def _create_selector(self) -> ServerSelector:
        return ServerSelector(
            self.uri, needs_primary=self.needs_primary, timeout=self.settings.acquire_timeout
        )

    @property
    def is_recovering(self) -> bool:
        """Whether calls wait for the database, or many come at once that have waited for it.

        It is away from a failed attempt to connect until a connection is lent again.
        """
        return monotonic() < self._away_until

    async def open(self) -> None:
        """Connect. `Connection` when that is not possible now. Does nothing when already open."""
        if self._pool is not None:
            return
        pool = asyncpg.create_pool(
            connect=partial(self._connect, APPLICATION_NAME),
            setup=self._test,
            # In place of the driver's reset, which takes a round trip.
            reset=self._take_back,
            init=self._take_back,
            # The last one stays: the server may refuse another one by then.
            min_size=max(1, self.settings.min_connections),
            max_size=self.settings.max_connections,
            # Only `_test` replaces connections: it first asks whether the server takes new ones.
            max_queries=sys.maxsize,
            max_inactive_connection_lifetime=self.settings.idle_timeout or 0,
        )
        try:
            async with asyncio.timeout(self.settings.acquire_timeout):
                await pool
        except (*DRIVER_ERRORS, ValueError) as error:
            raise self._connection_error(error) from error
        self._pool = pool

    async def close(self, timeout: float = 5.0) -> None:
        """Wait up to `timeout` seconds for connections in use, then end them all. Idempotent."""
        pool, self._pool = self._pool, None
        if pool is not None:
            with suppress(*DRIVER_ERRORS):
                async with asyncio.timeout(timeout):
                    await pool.close()

    def with_options(self, *, writes: bool, fail_fast: bool) -> Database:
        """Return the pool for one request. It still takes both options from `current_call`."""
        return self

    def stats(self) -> PoolStats:
        """Return the pool's figures."""
        pool = self._pool
        size, idle = (0, 0) if pool is None else (pool.get_size(), pool.get_idle_size())
        return PoolStats(size, idle, self.settings.max_connections, self._waiting)

    # Connections

    async def connect(self, application_name: str = APPLICATION_NAME, **options: Any) -> Connection:
        """Open a connection outside the pool, to be closed by the caller. `Connection` on failure.

        The pool need not be open. `options` are those of `asyncpg.connect`.
        """
        try:
            return await self._connect(application_name, **options)
        except (*DRIVER_ERRORS, ValueError) as error:
            raise self._connection_error(error) from error

    async def check_access(self, *, ask_all: bool = False) -> None:
        """Open a connection, and close it again. `Connection` when that is not possible now.

        `ask_all` chooses among all servers of the URI again, and ends the connections to others.
        """
        connection = await self.connect(ask_all=ask_all)
        with suppress(*DRIVER_ERRORS):
            await connection.close(timeout=CLEANUP_TIMEOUT)

    def is_connected_only_to(self, incarnation: str) -> bool:
        """Whether all open connections are on one run of one server: see `Position`.

        They are not when a name in the URI stands for several servers: what one of them says of its
        position does not hold for the others. Through PgBouncer it is taken for granted.
        """
        return self.uri.is_pooled or all(
            server.position.incarnation == incarnation
            for connection, server in self._servers.items()
            if not connection.is_closed()
        )

    @property
    def _is_refused(self) -> bool:
        """Whether the server refuses new connections. A full server soon takes them again."""
        refusal, refused_at = self._refusal
        if isinstance(refusal, asyncpg.TooManyConnectionsError):
            return monotonic() - refused_at < 2 * REFUSED_PAUSE
        return isinstance(refusal, LOGIN_REFUSALS)

    async def _connect(self, application_name: str, *_: object, **options: Any) -> Connection:
        refusal, refused_at = self._refusal
        if isinstance(refusal, LOGIN_REFUSALS) and monotonic() - refused_at < REFUSED_PAUSE:
            raise refusal.with_traceback(None)
        settings = session_settings(self.uri, read_only=self.read_only)
        settings["application_name"] = application_name
        if self.uri.is_pooled:
            settings = {name: settings[name] for name in _POOLER_SETTINGS}
        options |= {"connection_class": TimedConnection, "server_settings": settings}
        try:
            server, connection = await self.selector.connect(**options)
            if not self.uri.is_pooled and server.position.process != connection.get_server_pid():
                connection.terminate()
                raise asyncpg.ProtocolViolationError("a pooler answers in place of the server")
        except DRIVER_ERRORS as error:
            if isinstance(error, _POOLER_SIGNS) and not self.uri.is_pooled:
                _log.warning("the URI leads to a pooler: add `pgbouncer=true` to its query")
                pooled = (*self.uri.parameters, ("pgbouncer", "true"))
                self.uri = replace(self.uri, parameters=pooled)
                self.selector = self._create_selector()
                return await self._connect(application_name, **options)
            self._refusal = error, monotonic()
            if isinstance(error, _AWAY):
                self._away_until = float("inf")
            raise
        self._refusal = None, 0.0
        self._end_outdated(server)
        self._servers[connection] = server
        return connection

    def _end_outdated(self, server: Server) -> None:
        """End the connections that a new one, to `server`, shows to be of no more use."""
        self._servers = {one: its for one, its in self._servers.items() if not one.is_closed()}
        takes_writes = self.needs_primary and not server.position.is_read_only
        for other, its in self._servers.items():
            is_behind = self.needs_primary and its.position.timeline < server.position.timeline
            if its.host != server.host or is_behind:
                # Its statements fail: what it might still write would be lost.
                _log.warning("ending a connection to a server that was left for another")
                other.terminate()
            elif its.position.is_read_only and takes_writes and other.lent_at > monotonic():
                # A session keeps what `ALTER DATABASE` had set when it began.
                other.terminate()

    def explain(self, error: BaseException) -> str:
        """Return why the database refused something, and what helps where that is known."""
        return redact(explain(error, self.uri.user, read_only=self.read_only))

    def _connection_error(self, error: BaseException) -> errors.Connection:
        return errors.Connection(f"cannot connect to {self.uri.redacted}: {self.explain(error)}")

    # Use

    def acquire(self) -> AbstractAsyncContextManager[Connection]:
        """Lend a connection. `Db` when none is free, or can be opened, in time.

        It keeps its state for the next caller: use `SET LOCAL` and no session-level locks.
        """
        if self.uri.is_pooled and self.read_only:
            # PgBouncer does not keep the setting that makes a session read-only.
            return self.transaction()
        return self._lend()

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Connection]:
        """Lend a connection in a transaction: committed at the end, rolled back on exceptions."""
        async with self._lend() as connection:
            transaction = connection.transaction(
                isolation="read_committed", readonly=self.uri.is_pooled and self.read_only
            )
            await transaction.__aenter__()
            yield connection
            # After an exception the release rolls back, within its timeout.
            try:
                await transaction.__aexit__(None, None, None)
            except asyncio.CancelledError:
                # Perhaps it was not committed, and the driver would report an open transaction.
                with suppress(*DRIVER_ERRORS):
                    await connection.execute("ROLLBACK", timeout=CLEANUP_TIMEOUT)
                raise

    @asynccontextmanager
    async def _lend(self) -> AsyncIterator[Connection]:
        pool = self._pool
        if pool is None:
            raise errors.Unavailable("the database is not connected yet")
        async with self._share(self._writes) if _is_write() else nullcontext():
            with self._measured_wait():
                connection = await self._acquire(pool)
            self._away_until = min(self._away_until, monotonic() + RETURN_TIME)
            acquired = perf_counter()
            timeout: float | None = CLEANUP_TIMEOUT
            try:
                yield connection
                timeout = None
            finally:
                if (call := current_call.get()) is not None:
                    call.database_time += perf_counter() - acquired
                # What it raises is no matter of the user, who has a result or a better error.
                with suppress(*DRIVER_ERRORS):
                    await pool.release(connection, timeout=timeout)

    @asynccontextmanager
    async def _share(self, places: asyncio.Semaphore) -> AsyncIterator[None]:
        """Take one of the places for calls of a kind. `Db` when none is free in time."""
        try:
            with self._measured_wait():
                async with asyncio.timeout(self.settings.acquire_timeout):
                    await places.acquire()
        except TimeoutError as error:
            raise errors.Db(EXHAUSTED) from error
        try:
            yield
        finally:
            places.release()

    @contextmanager
    def _measured_wait(self) -> Iterator[None]:
        started = perf_counter()
        self._waiting += 1
        try:
            yield
        finally:
            self._waiting -= 1
            waited = perf_counter() - started
            if (call := current_call.get()) is not None:
                call.pool_wait += waited
            if waited > SLOW_ACQUIRE:
                _log.warning("slow to get a database connection", extra={"seconds": waited})

    async def _acquire(self, pool: asyncpg.Pool[asyncpg.Record]) -> Any:
        """Return a connection of the pool, by the error of the server when none can be opened.

        | the server     | other connections are open | none is open |
        |----------------|----------------------------|--------------|
        | refuses        | wait for one of them       | fail         |
        | is full        | wait for one of them       | wait for 9 s |
        | does not answer| wait for 9 s               | wait for 9 s |

        Nobody waits for a server that another node can take the place of (`CallRecord.may_wait`).
        """
        if pool.get_idle_size():
            # One is there at once: a time limit would take as long as the pool.
            with suppress(*DRIVER_ERRORS):
                return await pool.acquire()
        started, reason, call = asyncio.get_running_loop().time(), "", current_call.get()
        try:
            async with asyncio.timeout_at(started + self.settings.acquire_timeout) as limit:
                while True:
                    try:
                        return await pool.acquire()
                    except _ConnectionReplaced:
                        continue
                    except DRIVER_ERRORS as error:
                        reason = self.explain(error)
                        if not (isinstance(error, LOGIN_REFUSALS) and pool.get_size()):
                            if not isinstance(error, _AWAY) or (call and not call.may_wait):
                                raise
                            limit.reschedule(min(limit.when() or 0, started + MAX_WAIT))
                        await asyncio.sleep(RETRY_PAUSE)
        except DRIVER_ERRORS as error:
            if pool.get_size() == self.settings.max_connections and not reason:
                raise errors.Db(EXHAUSTED) from error
            text = reason or self.explain(error)
            raise errors.Db(f"no connection to {self.uri.redacted}: {text}") from error

    async def _test(self, connection: Any) -> None:
        """End a connection that is too old, or died while it was idle; the pool opens another.

        One that is to write is always tested: a server that is frozen would run a statement that
        its caller has given up, once it goes on. While the server refuses new connections, a slow
        answer is no reason to end one.
        """
        now, lifetime = monotonic(), self.settings.max_lifetime
        idle_seconds = now - connection.idle_since
        connection.set_idle(False)
        if lifetime is not None and now - connection.opened_at > lifetime and not self._is_refused:
            # It stays for another while where the server takes no new one.
            connection.renew()
            with suppress(errors.Connection):
                await self.check_access()
                connection.terminate()
                raise _ConnectionReplaced
        if (idle_seconds <= TEST_AFTER or self._is_refused) and not _is_write():
            return
        try:
            async with asyncio.timeout(MAX_WAIT if self._is_refused else TEST_AFTER):
                await connection.execute("SELECT 1")
        except BaseException as error:
            # The driver's own `close` would wait for an answer.
            connection.terminate()
            if not isinstance(error, DRIVER_ERRORS):
                raise
            # Others that were idle as long are dead as well, most likely. But the server may refuse
            # new ones.
            for other in () if self._is_refused else [*self._servers]:
                if now - other.idle_since > TEST_AFTER:
                    other.terminate()
            raise _ConnectionReplaced from error
        if connection.is_closed():
            # Another caller ended it just now. The pool would lose its place.
            raise _ConnectionReplaced

    async def _take_back(self, connection: Any) -> None:
        connection.set_idle(True)
        self.answered_at = connection.idle_since

    def lent_for(self, seconds: float) -> dict[int, TimedConnection]:
        """Return the connections that callers have had for longer, by their server processes."""
        lent_before = monotonic() - seconds
        return {
            connection.get_server_pid(): connection
            for connection in self._servers
            if connection.lent_at < lent_before and not connection.is_closed()
        }

    async def fetch(
        self, sql: str, *args: object, custom_plan: bool = False
    ) -> list[asyncpg.Record]:
        """Return all rows of a statement.

        PostgreSQL soon switches to a generic plan. `custom_plan` makes it plan
        for these, which takes a round trip and 0.1 ms more.
        """
        async with self.acquire() as connection:
            if custom_plan and not self.uri.is_pooled:
                # A statement without a name is not kept.
                statement = await connection.prepare(sql, name="")
                return _counted(await statement.fetch(*args))
            return _counted(await connection.fetch(sql, *args))

    async def fetchrow(self, sql: str, *args: object) -> asyncpg.Record | None:
        """Return the first row of a statement."""
        async with self.acquire() as connection:
            return await connection.fetchrow(sql, *args)

    async def fetchval(self, sql: str, *args: object) -> Any:
        """Return the first value of the first row of a statement."""
        async with self.acquire() as connection:
            return await connection.fetchval(sql, *args)

    async def execute(self, sql: str, *args: object) -> str:
        """Execute a statement; return its command tag, such as `DELETE 3`."""
        async with self.acquire() as connection:
            return await connection.execute(sql, *args)

    async def stream(
        self, sql: str, *args: object, batch_rows: int
    ) -> AsyncGenerator[list[asyncpg.Record], None]:
        """Yield the rows of a statement, all of one snapshot, in lists of at most `batch_rows`.

        Two connections of the pool stay free for short calls. The connection is released before
        the last list is yielded, or on `aclose()`. `TimeoutError` when the database falls silent.
        """
        async with self._share(self._streams), self.transaction() as connection:
            if self.uri.is_pooled:
                # The driver's cursor would leave a named statement on one of the servers.
                await connection.execute(f"DECLARE rows NO SCROLL CURSOR FOR {sql}", *args)
                fetch = partial(connection.fetch, f"FETCH {batch_rows} FROM rows")
            else:
                statement = await connection.prepare(sql, name="")
                fetch = partial((await statement.cursor(*args)).fetch, batch_rows)
            while len(batch := _counted(await fetch(timeout=BATCH_TIMEOUT))) == batch_rows:
                yield batch
        if batch:
            yield batch


class DedicatedConnection:
    """A connection outside the pool, so that a full pool does not hold up its user.

    It is opened when first used, and again after a failure. One use at a time; each statement may
    take `ServerSelector.patience`. While the server takes no new connection, the pool lends one.
    """

    def __init__(self, database: Database, application_name: str) -> None:
        self._database = database
        self._name = application_name
        self._lock = asyncio.Lock()
        self._connection: Connection | None = None

    @property
    def is_open(self) -> bool:
        """Whether the connection is there, as far as is known."""
        return self._connection is not None and not self._connection.is_closed()

    @asynccontextmanager
    async def use(self) -> AsyncIterator[Connection]:
        """Lend the connection. What the driver raises becomes a `MetastoreError`."""
        async with self._lock:
            database, patience = self._database, self._database.selector.patience
            try:
                if not self.is_open:
                    await self._open(patience)
                if self._connection is not None:
                    yield self._connection
                else:
                    async with asyncio.timeout(patience), database.acquire() as connection:
                        yield connection
            except DRIVER_ERRORS as error:
                self.close()
                if isinstance(error, TimeoutError):
                    text = f"the database did not answer within {patience:.1f} s"
                    raise errors.Timeout(database.selector.blame(text)) from error
                raise errors.Db(database.explain(error)) from error

    async def _open(self, patience: float) -> None:
        """Connect. A failure is raised only where no connection of the pool can stand in."""
        self.close()
        database = self._database
        try:
            async with asyncio.timeout(patience):
                self._connection = await database.connect(self._name, command_timeout=patience)
        except (errors.Connection, TimeoutError) as error:
            is_answering = monotonic() - database.answered_at < patience
            is_up = is_answering or isinstance(error.__cause__, LOGIN_REFUSALS)
            if not is_up or not database.stats().idle:
                raise

    def close(self) -> None:
        """End the connection. Idempotent."""
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.terminate()


def _counted(rows: list[asyncpg.Record]) -> list[asyncpg.Record]:
    """Return rows that were read, and add them to what the current call has read."""
    if (call := current_call.get()) is not None:
        call.rows += len(rows)
    return rows


def _is_write() -> bool:
    call = current_call.get()
    return call is not None and not RPCS[call.rpc].is_read


def session_settings(uri: PostgresUri, *, read_only: bool) -> dict[str, str]:
    """Return the start-up settings of every connection. The URI may change the first two."""
    settings = {
        # A node that is lost keeps its locks no longer than this.
        "idle_in_transaction_session_timeout": "60s",
        "random_page_cost": PAGE_COST,
        **uri.server_settings,
        "application_name": APPLICATION_NAME,
        "client_encoding": "UTF8",
        "DateStyle": "ISO, MDY",
        "TimeZone": "UTC",
        "extra_float_digits": "2",
        # With another default, single statements that wait for a lock would fail.
        "default_transaction_isolation": "read committed",
    }
    if read_only:
        settings["default_transaction_read_only"] = "on"
    return settings
