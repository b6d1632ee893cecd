"""Pools of tests, and a network between them and the database that fails as a test says."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from urllib.parse import urlsplit

from proxy.config import PoolSettings, parse_postgres_uri
from proxy.postgres import Database
from tests.support.postgres import Scratch

SMALL = PoolSettings(max_connections=2, acquire_timeout=5.0)


def database_at(
    uri: str,
    settings: PoolSettings = SMALL,
    *,
    read_only: bool = False,
    needs_primary: bool = False,
) -> Database:
    """Return a database that is not open yet."""
    return Database(
        parse_postgres_uri(uri), settings, read_only=read_only, needs_primary=needs_primary
    )


@asynccontextmanager
async def opened(
    uri: str,
    settings: PoolSettings = SMALL,
    *,
    read_only: bool = False,
    needs_primary: bool = False,
) -> AsyncIterator[Database]:
    """Lend an open database."""
    database = database_at(uri, settings, read_only=read_only, needs_primary=needs_primary)
    await database.open()
    try:
        yield database
    finally:
        await database.close()


async def count_sessions(scratch: Scratch, condition: str = "true") -> int:
    """Return how many sessions of a database on the primary meet a condition."""
    found = await scratch.pair.primary.value(
        f"SELECT count(*) FROM pg_stat_activity WHERE datname = $1 AND {condition}", scratch.name
    )
    return int(str(found))


async def has_no_sessions(scratch: Scratch) -> bool:
    """Return whether nobody is connected to a database on the primary."""
    return await count_sessions(scratch) == 0


class Network:
    """A TCP proxy in front of PostgreSQL servers; each new connection goes to the next target.

    `delay` is how long the network takes in each direction, in seconds.
    """

    def __init__(self, *uris: str, delay: float = 0.0) -> None:
        self.uri = ""
        self._delay = delay
        self.targets = [self.target(uri) for uri in uris]
        self._template = uris[0]
        self._connections = 0
        # While it is clear, no byte of the connections that exist passes, and nobody is told.
        self._passes = asyncio.Event()
        self._passes.set()

    @staticmethod
    def target(uri: str) -> tuple[str, int]:
        """Return where the server of a URI listens."""
        parts = urlsplit(uri)
        return str(parts.hostname), int(parts.port or 5432)

    def drop_connections(self) -> None:
        """Forget the connections that exist without a word, as a NAT does."""
        self._passes.clear()
        self._passes = asyncio.Event()
        self._passes.set()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        host, port = self.targets[self._connections % len(self.targets)]
        self._connections += 1
        passes = self._passes
        with suppress(OSError, asyncio.CancelledError):
            inner_reader, inner_writer = await asyncio.open_connection(host, port)
            await asyncio.gather(
                self._carry(reader, inner_writer, passes), self._carry(inner_reader, writer, passes)
            )
        writer.close()

    async def _carry(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, passes: asyncio.Event
    ) -> None:
        try:
            while data := await reader.read(65536):
                await asyncio.sleep(self._delay)
                if passes.is_set():
                    writer.write(data)
                    await writer.drain()
        finally:
            writer.close()

    @asynccontextmanager
    async def run(self) -> AsyncIterator[Network]:
        """Carry connections until the end."""
        server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        self.uri = self._template.replace(f":{urlsplit(self._template).port}/", f":{port}/")
        try:
            yield self
        finally:
            server.close()
