"""A relay that rewrites a header on its way to a node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress

from proxy.cli.demo.processes import HOST
from tests.support.tcp_server import tcp_server

PLACEHOLDER = "placeholder"


@asynccontextmanager
async def sidecar(port: int, value: bytes) -> AsyncIterator[str]:
    """Yield the address of a relay that replaces `PLACEHOLDER`, as grpcio cannot send `value`."""
    replacement = value.ljust(len(PLACEHOLDER), b".")
    has_replaced = False

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal has_replaced
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(65536):
                if PLACEHOLDER.encode() in data:
                    has_replaced = True
                writer.write(data.replace(PLACEHOLDER.encode(), replacement))

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        node_reader, node_writer = await asyncio.open_connection(HOST, port)
        await asyncio.gather(copy(reader, node_writer), copy(node_reader, writer))

    async with tcp_server(relay) as sidecar_port:
        yield f"{HOST}:{sidecar_port}"
    assert has_replaced
