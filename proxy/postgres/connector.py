"""Opening connections, and tracking which server each one leads to."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

import asyncpg

from proxy import errors
from proxy.config import PostgresUri
from proxy.postgres.connection import Connection, TrackedConnection
from proxy.postgres.errors import (
    DRIVER_ERRORS,
    LOGIN_REJECTED,
    POOLER_HINT,
    TEMPORARILY_UNAVAILABLE,
    explain,
)
from proxy.postgres.parameters import APPLICATION_NAME, connect_arguments, session_settings
from proxy.postgres.queries import read_query
from proxy.postgres.server_selection import DatabaseServer, ServerSelector
from proxy.redaction import redact, redact_words

# Minimum interval between login attempts while the server rejects them.
LOGIN_BACKOFF_SECONDS: Final = 1.0
CLOSE_TIMEOUT_SECONDS: Final = 2.0

log = logging.getLogger(__name__)


class Connector:
    """Opens every connection to a database, whether or not it belongs to the pool.

    Attributes:
        selector: Chooses among the URI's hosts.
        unavailable_at: Monotonic time at which an attempt last found the server down or full.
    """

    def __init__(
        self, uri: PostgresUri, *, read_only: bool, needs_primary: bool, timeout: float
    ) -> None:
        self.selector = ServerSelector(uri, needs_primary=needs_primary, timeout=timeout)
        self.unavailable_at = 0.0
        self._uri = uri
        self._read_only = read_only
        self._needs_primary = needs_primary
        self._last_error: Exception | None = None
        self._last_error_at = 0.0
        self._connections: dict[TrackedConnection, DatabaseServer] = {}

    @property
    def open_connections(self) -> dict[TrackedConnection, DatabaseServer]:
        """The open connections and their servers."""
        return {
            connection: server
            for connection, server in self._connections.items()
            if not connection.is_closed()
        }

    @property
    def is_login_rejected(self) -> bool:
        """Whether the server rejects new connections, which makes the open ones irreplaceable."""
        if isinstance(self._last_error, asyncpg.TooManyConnectionsError):
            # A full server usually has free slots again soon.
            return time.monotonic() - self._last_error_at < 2 * LOGIN_BACKOFF_SECONDS
        return isinstance(self._last_error, LOGIN_REJECTED)

    async def connect(
        self,
        application_name: str = APPLICATION_NAME,
        *,
        command_timeout: float | None = None,
        reselect: bool = False,
    ) -> TrackedConnection:
        """Open a connection. Driver errors propagate.

        Args:
            application_name: The session's name in `pg_stat_activity`.
            command_timeout: Default client-side timeout for statements, in seconds.
            reselect: Compare all hosts, and close existing connections if another host is better.
        """
        is_backing_off = time.monotonic() - self._last_error_at < LOGIN_BACKOFF_SECONDS
        if is_backing_off and isinstance(self._last_error, LOGIN_REJECTED):
            raise self._last_error.with_traceback(None)
        dial = partial(self._dial, application_name, command_timeout)
        try:
            server, connection = await self.selector.connect(dial, reselect=reselect)
            # Do this before the next await, during which another server may be selected.
            self._close_superseded(server)
            self._connections = self.open_connections | {connection: server}
            if server.info.backend_pid != connection.get_server_pid():
                await self._verify_settings(connection)
        except DRIVER_ERRORS as error:
            self._last_error = error
            self._last_error_at = time.monotonic()
            if isinstance(error, TEMPORARILY_UNAVAILABLE):
                self.unavailable_at = self._last_error_at
            raise
        self._last_error = None
        return connection

    async def check_login(self, *, reselect: bool = False) -> None:
        """Open a connection and close it again.

        Raises:
            Connection: The attempt failed.
        """
        with self.translate_errors():
            connection = await self.connect(reselect=reselect)
        await close_quietly(connection)

    def describe_failure(self, error: BaseException) -> str:
        """Describe a failed connection attempt without revealing secrets."""
        reason = redact(explain(error, self._uri.user, read_only=self._read_only))
        # The server quotes the startup options that it rejects.
        return f"cannot connect to {self._uri}: {redact_words(reason, self._uri.option_values)}"

    @contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Convert a failed connection attempt into `errors.Connection`."""
        try:
            yield
        except (*DRIVER_ERRORS, ValueError) as error:
            raise errors.Connection(self.describe_failure(error)) from error

    async def _dial(
        self, application_name: str, command_timeout: float | None, uri: PostgresUri
    ) -> TrackedConnection:
        try:
            connection: TrackedConnection = await asyncpg.connect(
                **connect_arguments(uri),
                server_settings=session_settings(uri, application_name, read_only=self._read_only),
                command_timeout=command_timeout,
                connection_class=TrackedConnection,
            )
        except KeyError:
            # Raised by `getpass.getuser` for a UID without a name, which is common in containers.
            raise ConnectionRefusedError("the URI has no user, and PGUSER is not set") from None
        return connection

    async def _verify_settings(self, connection: Connection) -> None:
        """Reject a proxied connection if its startup settings did not reach the server.

        Losing `search_path`, for example, would make the node serve a different schema.
        """
        settings = self._uri.requested_settings
        if self._read_only and not self._uri.is_pooled:
            settings["default_transaction_read_only"] = "on"
        if not settings:
            return
        try:
            dropped = await connection.fetchval(
                read_query(__package__, "health/dropped_settings"),
                list(settings.keys()),
                list(settings.values()),
                timeout=self.selector.response_timeout,
            )
        except BaseException:
            connection.terminate()
            raise
        if dropped is not None:
            connection.terminate()
            raise ConnectionRefusedError(f"a proxy dropped the settings {dropped}: {POOLER_HINT}")

    def _close_superseded(self, selected: DatabaseServer) -> None:
        """Close the connections that a new connection to `selected` has shown to be obsolete."""
        is_writable = self._needs_primary and not selected.info.is_read_only
        for connection, server in self.open_connections.items():
            is_old_primary = self._needs_primary and server.info.timeline < selected.info.timeline
            if server.host_index != selected.host_index or is_old_primary:
                # Running statements fail, which is better than acknowledging writes that get lost.
                log.warning("closing a connection to a database server that has been replaced")
                connection.terminate()
            elif is_writable and server.info.is_read_only and connection.acquired_at is None:
                # A session keeps the `ALTER DATABASE` settings that it started with.
                connection.terminate()


async def close_quietly(connection: Connection) -> None:
    """Close a connection, gracefully if possible, and ignore any errors."""
    with suppress(*DRIVER_ERRORS):
        await connection.close(timeout=CLOSE_TIMEOUT_SECONDS)
