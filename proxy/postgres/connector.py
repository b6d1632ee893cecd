"""Connects to the right one of the servers that a URI names: the primary, or a standby.

After a promotion two servers may take writes. The one on the higher timeline is the primary; what
is written to the other one is lost.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from time import monotonic
from typing import Any, Final, TypeAlias

import asyncpg

from proxy.addresses import join_address
from proxy.config import PostgresUri
from proxy.postgres.errors import DRIVER_ERRORS, LOGIN_REFUSALS, describe
from proxy.postgres.position import Position, read_position

# How long a connection may take to open.
CONNECT_TIMEOUT: Final = 5.0
# A server that takes longer than usual by so much is silent.
SILENCE: Final = 1.0

_log = logging.getLogger(__name__)

Connection: TypeAlias = "asyncpg.Connection[asyncpg.Record]"
_Attempt: TypeAlias = "asyncio.Task[tuple[Server, Connection]]"


@dataclass(frozen=True, slots=True)
class Server:
    """One server of a URI: its number among the hosts, and its state when it was connected to."""

    host: int
    position: Position


def _are_unrelated(*servers: Server | None) -> bool:
    """Return whether servers are known to be other than one primary and its standbys."""
    systems = {server.position.identity.partition("/")[0] for server in servers if server}
    return len(systems - {""}) > 1


def select_server(
    servers: Sequence[Server], known: Server | None, *, needs_primary: bool, only_standby: bool
) -> Server:
    """Return the server to use, of those that answered.

    `known` is the one used last: it is kept while no other is better, and a primary that it has
    left behind is refused. Where no primary is needed a standby is preferred.
    `ConnectionRefusedError`, saying why, when none will do.
    """
    ranked = sorted(servers, key=lambda each: (known is None or each.host != known.host, each.host))
    standbys = [server for server in ranked if server.position.in_recovery]
    if not needs_primary:
        suitable = standbys if only_standby else standbys or ranked
        if not suitable:
            raise ConnectionRefusedError("no server of the URI is a standby")
        return suitable[0]
    primaries = [server for server in ranked if not server.position.in_recovery]
    if not primaries:
        raise ConnectionRefusedError(
            "the server is a standby in recovery: point `metastore_uri` at the primary, or wait "
            "for its promotion"
        )
    if _are_unrelated(*primaries, known):
        raise ConnectionRefusedError(
            "the hosts of the URI belong to different clusters: name one primary and its standbys"
        )
    # The first of as high a timeline.
    best = max(primaries, key=lambda server: server.position.timeline)
    if known is not None and best.position.timeline < known.position.timeline:
        raise ConnectionRefusedError(
            f"the server that takes writes is on timeline {best.position.timeline}, which was left "
            f"behind for {known.position.timeline}: rewind it, or wait for the new primary"
        )
    return best


class ServerSelector:
    """Opens connections to the server to use, which is `current` afterwards.

    `patience` is the time in seconds after which a server is silent. It follows from how long the
    last connection took, which is ten round trips. Each attempt takes `timeout` seconds at most.
    Where a primary is needed, none on a standby or on a lower timeline than before is returned.
    """

    def __init__(self, uri: PostgresUri, *, needs_primary: bool, timeout: float) -> None:
        self.current: Server | None = None
        self._needs_primary = needs_primary
        self._only_standby = uri.session_attrs in ("standby", "read-only")
        # One URI for each host. The choice is made here and not by the driver.
        self._uris = [
            replace(uri, hosts=(host,), ports=(port,), session_attrs="any")
            for host, port in zip(uri.hosts, uri.ports, strict=True)
        ] or [replace(uri, session_attrs="any")]
        self._has_choice = len(self._uris) > 1
        self._timeout = min(timeout, CONNECT_TIMEOUT)
        self.patience = CONNECT_TIMEOUT

    async def connect(self, *, ask_all: bool = False, **options: Any) -> tuple[Server, Connection]:
        """Connect to the server used last, or else to the best one of all.

        `ask_all` looks for a better one at once. `options` are those of `asyncpg.connect`. Raises
        what the driver raises.
        """
        if self._has_choice and self.current is not None and not ask_all:
            with suppress(*DRIVER_ERRORS):
                async with asyncio.timeout(self.patience):
                    return await self._connect_to([self.current.host], options)
        return await self._connect_to(range(len(self._uris)), options)

    async def _connect_to(
        self, hosts: Iterable[int], options: dict[str, Any]
    ) -> tuple[Server, Connection]:
        attempts = {host: asyncio.create_task(self._open(host, options)) for host in hosts}
        chosen: Server | None = None
        try:
            await self._wait_for(attempts.values())
            chosen = self.current = self._select(attempts)
            return attempts[chosen.host].result()
        finally:
            for host, attempt in attempts.items():
                if chosen is None or host != chosen.host:
                    attempt.cancel()
                    attempt.add_done_callback(_end_connection)

    async def _wait_for(self, attempts: Collection[_Attempt]) -> None:
        """Wait for all attempts, or until one has succeeded and the others take much longer."""
        started, waiting = monotonic(), set(attempts)
        while waiting:
            done, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            if any(not attempt.exception() for attempt in done):
                self.patience = SILENCE + 2 * (monotonic() - started)
                break
        if waiting:
            await asyncio.wait(waiting, timeout=self.patience)

    async def _open(self, host: int, options: dict[str, Any]) -> tuple[Server, Connection]:
        async with asyncio.timeout(self._timeout):
            arguments = {**options, **self._uris[host].connect_arguments()}
            try:
                connection: Connection = await asyncpg.connect(**arguments)
            except KeyError:
                # The driver's word for a user of this machine without a name, as in containers.
                problem = "the URI names no user, and PGUSER is not set"
                raise ConnectionRefusedError(problem) from None
            try:
                return Server(host, await read_position(connection)), connection
            except BaseException:
                connection.terminate()
                raise

    def _select(self, attempts: Mapping[int, _Attempt]) -> Server:
        """Return the server to use of those that answered. `attempts` are by host."""
        ends = {n: one.exception() if one.done() else TimeoutError() for n, one in attempts.items()}
        problems = {host: error for host, error in ends.items() if error}
        servers = [attempts[host].result()[0] for host in attempts if host not in problems]
        if not self._has_choice and problems:
            raise problems[0]
        known = self.current
        if not self._has_choice and _are_unrelated(*servers, known):
            # Restored or upgraded in its place: there is no other server that it could be.
            _log.warning("the database server belongs to another cluster than before")
            known = None
        silent = "; ".join(f"{self._name(host)}: {describe(problems[host])}" for host in problems)
        if known and isinstance(refusal := problems.get(known.host), LOGIN_REFUSALS):
            # The pool keeps its connections to a server that only refuses new ones.
            failure: type[Exception] = type(refusal)
        else:
            failure = ConnectionRefusedError
        if not servers:
            raise failure(silent)
        try:
            return select_server(
                servers, known, needs_primary=self._needs_primary, only_standby=self._only_standby
            )
        except ConnectionRefusedError as error:
            if not silent:
                raise
            # Without its advice: the right server is one that does not answer, most likely.
            reason = str(error).partition(":")[0]
            raise failure(f"{silent}; of those that answer: {reason}") from None

    def blame(self, problem: str) -> str:
        """Return a problem of the current server, with its name where the URI has several."""
        if self.current is None or not self._has_choice:
            return problem
        return f"{self._name(self.current.host)}: {problem}"

    def _name(self, host: int) -> str:
        uri = self._uris[host]
        return join_address(uri.hosts[0], uri.ports[0] or 5432)


def _end_connection(attempt: _Attempt) -> None:
    if not attempt.cancelled() and not attempt.exception():
        attempt.result()[1].terminate()
