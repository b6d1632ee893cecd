"""A connection for background tasks that must not wait for a busy pool."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from proxy import errors
from proxy.postgres.connection import TrackedConnection
from proxy.postgres.database import Database
from proxy.postgres.errors import DRIVER_ERRORS, LOGIN_REJECTED
from proxy.postgres.query_runner import QueryRunner
from proxy.postgres.replacement import ConnectionReplacer


class DedicatedConnection:
    """A connection outside the pool that is opened on first use, and reopened as needed.

    While the server is up but not accepting new connections, an idle pooled one is used instead.
    """

    def __init__(self, database: Database, application_name: str) -> None:
        self._database = database
        self._application_name = application_name
        self._lock = asyncio.Lock()
        self._connection: TrackedConnection | None = None
        self._replacer = ConnectionReplacer(database.meter, self._connect)

    @asynccontextmanager
    async def acquire(self) -> AsyncIterator[TrackedConnection]:
        """Acquire exclusive use of the connection.

        Raises:
            Connection: The connection could not be opened.
            Timeout: The server exceeded `ServerSelector.response_timeout`.
            Db: A statement failed.
        """
        async with self._lock:
            selector = self._database.connector.selector
            if not selector.login_seconds:
                # The timeout is derived from a login, and cannot be changed on an open connection.
                await self._database.connector.check_login()
            timeout = selector.response_timeout
            try:
                if self._connection is not None:
                    renewed = await self._replacer.renew(self._connection, selector.overdue_seconds)
                    self._switch_to(renewed)
                if self._connection is None or self._connection.is_closed():
                    await self._reconnect(timeout)
                if self._connection is not None:
                    yield self._connection
                else:
                    runner = QueryRunner(self._database)
                    async with asyncio.timeout(timeout), runner.acquire() as connection:
                        yield connection
            except DRIVER_ERRORS as error:
                self.close()
                if isinstance(error, TimeoutError):
                    message = f"the database did not respond within {timeout:.1f} s"
                    raise errors.Timeout(selector.prefix_with_host(message)) from error
                raise errors.Db(self._database.explain(error)) from error

    async def replace_if_lagging(self) -> None:
        """Switch to a fresher connection if there is one. The errors are those of `acquire`."""
        async with self.acquire() as connection:
            if connection is not self._connection:
                return
            self._switch_to(await self._replacer.find_replacement(connection))

    def close(self) -> None:
        """Close the connection. Idempotent."""
        if self._connection is not None:
            self._connection.terminate()
            self._connection = None

    def _switch_to(self, replacement: TrackedConnection | None) -> None:
        if replacement is not None:
            self.close()
            self._connection = replacement

    async def _connect(self) -> TrackedConnection:
        timeout = self._database.connector.selector.response_timeout
        connection = await self._database.connect(self._application_name, command_timeout=timeout)
        if not self._database.uri.is_pooled:
            try:
                # Otherwise, every statement that timed out would leave a waiting session behind.
                await connection.execute("SET lock_timeout = '900ms'")
            except BaseException:
                connection.terminate()
                raise
        return connection

    async def _reconnect(self, timeout: float) -> None:
        """Open the connection, ignoring a failure if a pooled connection can be used instead."""
        self.close()
        try:
            async with asyncio.timeout(timeout):
                self._connection = await self._connect()
        except (errors.Connection, TimeoutError) as error:
            pool = self._database.pool
            is_responding = time.monotonic() - pool.last_response_at < timeout
            is_up = is_responding or isinstance(error.__cause__, LOGIN_REJECTED)
            if not is_up or pool.stats().idle == 0:
                raise
