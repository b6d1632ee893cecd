"""A TCP server in the test process that can be closed while clients are still connecting."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing

from proxy.cli.demo.processes import HOST


@asynccontextmanager
async def tcp_server(
    handle: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None] | None],
) -> AsyncIterator[int]:
    """Accept connections on `HOST` during the block, and yield the port. They may outlast it."""
    with closing(await asyncio.start_server(handle, HOST, 0)) as server:
        (listener,) = server.sockets
        try:
            yield listener.getsockname()[1]
        finally:
            # asyncio sets up a connection one iteration after accepting it. If the server closes
            # in between, the socket leaks, and its `ResourceWarning` fails some later test.
            asyncio.get_running_loop().remove_reader(listener)
            await asyncio.sleep(0)
