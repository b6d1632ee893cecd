"""Choosing among the hosts of a database URI.

After a promotion, two servers may accept writes. The one on the higher timeline is the primary, and
anything written to the other will be lost. asyncpg's `target_session_attrs` cannot tell them apart.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final, TypeAlias

from proxy.addresses import join_address
from proxy.config import PostgresUri
from proxy.postgres.connection import TrackedConnection
from proxy.postgres.errors import DRIVER_ERRORS, LOGIN_REJECTED, describe
from proxy.postgres.parameters import DEFAULT_PORT
from proxy.postgres.server_info import ServerInfo, read_server_info

CONNECT_TIMEOUT_SECONDS: Final = 5.0
# A server counts as unresponsive once it is this much slower than expected.
RESPONSE_MARGIN_SECONDS: Final = 1.0

log = logging.getLogger(__name__)

# Opens a connection to a URI that has a single host.
Dial: TypeAlias = Callable[[PostgresUri], Awaitable[TrackedConnection]]
_ConnectTask: TypeAlias = "asyncio.Task[tuple[DatabaseServer, TrackedConnection]]"


@dataclass(frozen=True, slots=True)
class DatabaseServer:
    """A server that accepted a connection.

    Attributes:
        host_index: Its index in the URI's host list.
        info: Its state when the connection was opened.
    """

    host_index: int
    info: ServerInfo


class NoSuitableServerError(ConnectionRefusedError):
    """None of the reachable servers has the required role.

    Attributes:
        reason: The cause, without the suggested fix.
    """

    def __init__(self, reason: str, fix: str) -> None:
        super().__init__(f"{reason}: {fix}")
        self.reason = reason


def select_server(
    servers: Sequence[DatabaseServer],
    current: DatabaseServer | None,
    *,
    needs_primary: bool,
    needs_standby: bool,
) -> DatabaseServer:
    """Choose the server to use.

    Args:
        servers: The reachable servers.
        current: The server in use, which is kept unless another one is better.
        needs_primary: Require a primary whose timeline is not below that of `current`. Otherwise,
            a standby is preferred.
        needs_standby: Do not fall back to a primary.

    Raises:
        NoSuitableServerError: No server qualifies.
    """
    current_index = None if current is None else current.host_index
    ranked = sorted(
        servers, key=lambda server: (server.host_index != current_index, server.host_index)
    )
    if needs_primary:
        return _select_primary(ranked, current)
    for server in ranked:
        if server.info.in_recovery:
            return server
    if needs_standby:
        raise NoSuitableServerError(
            "no host in the URI is a standby", "add one, or change `target_session_attrs`"
        )
    return ranked[0]


def _select_primary(
    ranked: Sequence[DatabaseServer], current: DatabaseServer | None
) -> DatabaseServer:
    primaries = [server for server in ranked if not server.info.in_recovery]
    if not primaries:
        raise NoSuitableServerError(
            "the server is a standby in recovery",
            "point `metastore_uri` at the primary, or wait for the promotion",
        )
    if _span_multiple_clusters(*primaries, current):
        raise NoSuitableServerError(
            "the hosts in the URI belong to different clusters", "list one primary and its standbys"
        )
    best = max(primaries, key=lambda server: server.info.timeline)
    if current is not None and best.info.timeline < current.info.timeline:
        raise NoSuitableServerError(
            f"the writable server is on timeline {best.info.timeline}, which was superseded "
            f"by timeline {current.info.timeline}",
            "rewind it, or wait for the new primary",
        )
    return best


def _span_multiple_clusters(*servers: DatabaseServer | None) -> bool:
    system_ids = {server.info.system_id for server in servers if server is not None}
    return len(system_ids - {None}) > 1


class ServerSelector:
    """Connects to a URI's hosts concurrently and keeps the connection to the best one.

    Attributes:
        response_timeout: Seconds after which a server counts as unresponsive. It adapts to the
            duration of the last connection attempt, which takes about ten round trips.
    """

    def __init__(self, uri: PostgresUri, *, needs_primary: bool, timeout: float) -> None:
        self.response_timeout = CONNECT_TIMEOUT_SECONDS
        self._current: DatabaseServer | None = None
        self._needs_primary = needs_primary
        self._needs_standby = uri.session_attrs in ("standby", "read-only")
        self._host_uris = [
            replace(uri, hosts=(host,), ports=(port,), session_attrs="any")
            for host, port in zip(uri.hosts, uri.ports, strict=True)
        ]
        self._is_multi_host = len(self._host_uris) > 1
        self._connect_timeout = min(timeout, CONNECT_TIMEOUT_SECONDS)

    async def connect(
        self, dial: Dial, *, reselect: bool = False
    ) -> tuple[DatabaseServer, TrackedConnection]:
        """Connect to the current server, falling back to the best one. Driver errors propagate.

        Args:
            dial: Opens a connection to one host.
            reselect: Compare all hosts even if the current server is still usable.
        """
        if self._is_multi_host and self._current is not None and not reselect:
            with suppress(*DRIVER_ERRORS):
                async with asyncio.timeout(self.response_timeout):
                    return await self._connect_to_best([self._current.host_index], dial)
        return await self._connect_to_best(range(len(self._host_uris)), dial)

    def prefix_with_host(self, message: str) -> str:
        """Prefix a message with the current server's address, if the URI has several hosts."""
        if self._current is None or not self._is_multi_host:
            return message
        return f"{self._address(self._current.host_index)}: {message}"

    async def _connect_to_best(
        self, host_indexes: Iterable[int], dial: Dial
    ) -> tuple[DatabaseServer, TrackedConnection]:
        attempts = {index: asyncio.create_task(self._open(index, dial)) for index in host_indexes}
        try:
            await self._wait_for(attempts.values())
            self._current = self._select(attempts)
            return attempts.pop(self._current.host_index).result()
        finally:
            for unused in attempts.values():
                unused.cancel()
                unused.add_done_callback(_discard_connection)

    async def _wait_for(self, attempts: Collection[_ConnectTask]) -> None:
        """Wait for all attempts, but not much longer than the first successful one took."""
        started = time.monotonic()
        pending = set(attempts)
        while pending:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            if any(attempt.exception() is None for attempt in done):
                self.response_timeout = RESPONSE_MARGIN_SECONDS + 2 * (time.monotonic() - started)
                break
        if pending:
            await asyncio.wait(pending, timeout=self.response_timeout)

    async def _open(self, host_index: int, dial: Dial) -> tuple[DatabaseServer, TrackedConnection]:
        async with asyncio.timeout(self._connect_timeout):
            connection = await dial(self._host_uris[host_index])
            try:
                return DatabaseServer(host_index, await read_server_info(connection)), connection
            except BaseException:
                connection.terminate()
                raise

    def _select(self, attempts: Mapping[int, _ConnectTask]) -> DatabaseServer:
        servers = []
        failures: dict[int, BaseException] = {}
        for host_index, attempt in attempts.items():
            failure = attempt.exception() if attempt.done() else TimeoutError()
            if failure is None:
                server, _ = attempt.result()
                servers.append(server)
            else:
                failures[host_index] = failure
        if not servers:
            raise self._combine(failures) if self._is_multi_host else failures[0]

        current = self._current
        if not self._is_multi_host and _span_multiple_clusters(*servers, current):
            # With a single host, the server must have been restored or upgraded in place.
            log.warning("the database server's system identifier has changed")
            current = None
        try:
            return select_server(
                servers,
                current,
                needs_primary=self._needs_primary,
                needs_standby=self._needs_standby,
            )
        except NoSuitableServerError as error:
            if not failures:
                raise
            # Omit the suggested fix: the right server is probably one of the unreachable ones.
            raise self._combine(failures, f"among the reachable hosts, {error.reason}") from None

    def _combine(self, failures: Mapping[int, BaseException], *notes: str) -> Exception:
        """Merge the errors of several hosts into one."""
        reasons = [
            f"{self._address(index)}: {describe(error)}" for index, error in failures.items()
        ]
        message = "; ".join([*reasons, *notes])
        current_failure = None if self._current is None else failures.get(self._current.host_index)
        if isinstance(current_failure, LOGIN_REJECTED):
            # Preserve the type, so that the pool keeps its open connections to this server.
            return type(current_failure)(message)
        return ConnectionRefusedError(message)

    def _address(self, host_index: int) -> str:
        uri = self._host_uris[host_index]
        return join_address(uri.hosts[0], uri.ports[0] or DEFAULT_PORT)


def _discard_connection(attempt: _ConnectTask) -> None:
    if not attempt.cancelled() and attempt.exception() is None:
        _, connection = attempt.result()
        connection.terminate()
