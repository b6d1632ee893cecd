"""An HTTP listener that limits the number, size and duration of connections.

aiohttp has no connection limit, buffers up to a megabyte of headers per request, and does not see a
connection until its TLS handshake is complete. This listener therefore accepts sockets itself.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections import Counter
from contextlib import suppress
from typing import Final

from aiohttp import http_exceptions, web

log = logging.getLogger(__name__)

MAX_CONNECTIONS: Final = 128
# All endpoints are GET requests without a body. This leaves room for the cookies of an SSO proxy.
MAX_REQUEST_BYTES: Final = 32 * 1024
# Covers the TLS handshake, the request and the response. Each connection carries one request.
CONNECTION_TIMEOUT_SECONDS: Final = 10.0

_BACKLOG: Final = 1024
_ACCEPT_BACKOFF_SECONDS: Final = 0.1
_TOO_LARGE_RESPONSE: Final = (
    b"HTTP/1.1 431 Request Header Fields Too Large\r\n"
    b"Content-Length: 0\r\n"
    b"Connection: close\r\n\r\n"
)
# Hints for clients that use the wrong protocol, by the first two bytes that they send.
_PROTOCOL_HINTS: Final = {
    b"\x16\x03": "received TLS on a plaintext port: set `rest.tls`, or use http://",
    b"PR": "received HTTP/2 on an HTTP/1.1 port: gRPC uses `grpc_listen_port`",
}


class HttpListener:
    """Serves `routes` on one port.

    At the connection limit, a new connection replaces the oldest one from the host that has the
    most. Rejecting new connections instead would let a few idle ones block the health probes.
    """

    def __init__(self, routes: list[web.RouteDef], tls: ssl.SSLContext | None = None) -> None:
        app = web.Application()
        app.add_routes(routes)
        self._runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=1.0)
        self._tls = tls
        self._socket: socket.socket | None = None
        self._accept_task: asyncio.Task[None] | None = None
        # The peer host of each connection, oldest first.
        self._connections: dict[asyncio.Task[None], str] = {}

    async def open(self, host: str, port: int) -> int:
        """Start listening and return the bound port.

        Raises:
            OSError: The address cannot be bound.
        """
        await self._runner.setup()
        self._socket = socket.create_server(
            (host, port),
            family=socket.AF_INET6 if ":" in host else socket.AF_INET,
            backlog=_BACKLOG,
            # Like the gRPC port, `::` accepts IPv4 as well.
            dualstack_ipv6=host == "::" and socket.has_dualstack_ipv6(),
        )
        self._socket.setblocking(False)
        self._accept_task = asyncio.create_task(self._accept(self._socket))
        return int(self._socket.getsockname()[1])

    async def close(self) -> None:
        """Stop listening and close all connections."""
        if self._accept_task is not None:
            self._accept_task.cancel()
            await asyncio.wait({self._accept_task})
        if self._socket is not None:
            self._socket.close()
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)
        await self._runner.cleanup()

    async def _accept(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                connection, address = await loop.sock_accept(listener)
            except OSError as error:
                log.warning("cannot accept HTTP connection", extra={"reason": str(error)})
                await asyncio.sleep(_ACCEPT_BACKOFF_SECONDS)
                continue
            if len(self._connections) >= MAX_CONNECTIONS:
                self._evict()
            task = asyncio.create_task(self._serve(connection))
            self._connections[task] = address[0]
            task.add_done_callback(lambda finished: self._connections.pop(finished, None))
            # `sock_accept` does not yield to the event loop while connections are pending.
            await asyncio.sleep(0)

    def _evict(self) -> None:
        [(busiest_host, _)] = Counter(self._connections.values()).most_common(1)
        oldest = next(task for task, host in self._connections.items() if host == busiest_host)
        del self._connections[oldest]
        oldest.cancel()
        log.warning("HTTP connection limit reached", extra={"busiest_host": busiest_host})

    async def _serve(self, connection: socket.socket) -> None:
        server = self._runner.server
        if server is None:
            raise RuntimeError("the listener is not open")
        loop = asyncio.get_running_loop()
        # `OSError` includes the timeout and failed handshakes.
        with suppress(OSError):
            async with asyncio.timeout(CONNECTION_TIMEOUT_SECONDS):
                transport, protocol = await loop.connect_accepted_socket(
                    lambda: _SingleRequestProtocol(server), connection, ssl=self._tls
                )
                try:
                    await protocol.closed.wait()
                finally:
                    if not protocol.closed.is_set():
                        transport.abort()


class _SingleRequestProtocol(web.RequestHandler):
    """aiohttp's HTTP protocol, restricted to one request of limited size."""

    def __init__(self, server: web.Server) -> None:
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            max_field_size=MAX_REQUEST_BYTES,
            auto_decompress=False,
            access_log=None,  # type: ignore[arg-type]
        )
        self.closed = asyncio.Event()
        self._received_bytes = 0
        self._first_bytes = b""

    def data_received(self, data: bytes) -> None:
        if not self._received_bytes:
            self._first_bytes = data[:2]
        self._received_bytes += len(data)
        if self._received_bytes <= MAX_REQUEST_BYTES:
            super().data_received(data)
        elif self.transport is not None:
            log.warning("HTTP request rejected: larger than %d bytes", MAX_REQUEST_BYTES)
            self.transport.write(_TOO_LARGE_RESPONSE)
            self.force_close()

    def connection_lost(self, exc: BaseException | None) -> None:
        super().connection_lost(exc)
        self.closed.set()

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        resp.force_close()
        return await super().finish_response(request, resp, start_time)

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        if not isinstance(exc, http_exceptions.HttpProcessingError):
            return super().handle_error(request, status, exc, message)
        # aiohttp would log a traceback with the request's content, which may include a token.
        reason = _PROTOCOL_HINTS.get(self._first_bytes, "not a valid HTTP/1.1 request")
        log.warning("HTTP request rejected: %s", reason)
        return web.Response(status=status, text=reason)
