"""A backend that sends a long list as fast as it is read, optionally over a delayed link."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from functools import partial
from typing import Final

from proxy.cli.demo.processes import HOST
from tests.client.fake_node import FakeNode, reporting_primary

# About 100,000 splits, in messages of 200.
MESSAGE: Final = bytes(128 * 1024)
MESSAGES_PER_LIST: Final = 512
_CHUNK_BYTES: Final = 1024 * 1024


async def long_list(*_: object) -> AsyncIterator[bytes]:
    """Respond to any `ListSplits` request."""
    for _number in range(MESSAGES_PER_LIST):
        yield MESSAGE


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay: float) -> None:
    loop = asyncio.get_running_loop()
    with closing(writer), suppress(OSError):
        while chunk := await reader.read(_CHUNK_BYTES):
            loop.call_later(delay, writer.write, chunk)


async def _relay(
    port: int, delay: float, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    node_reader, node_writer = await asyncio.open_connection(HOST, port, limit=_CHUNK_BYTES)
    await asyncio.gather(_copy(reader, node_writer, delay), _copy(node_reader, writer, delay))


async def serve(address: str, round_trip_ms: str) -> None:
    """Serve until the process is killed."""
    port = int(address.rpartition(":")[2])
    node = FakeNode("primary", role="metastore", replication=reporting_primary())
    node.stream = long_list
    delay = float(round_trip_ms) / 1000 / 2
    if not delay:
        node.port = port
    async with node:
        if delay:
            await asyncio.start_server(partial(_relay, node.port, delay), HOST, port)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
