"""Limits on gRPC requests that have not fully arrived.

grpcio buffers the whole request before it calls a unary handler, with no limit on time or total
memory. Every method is therefore registered as client-streaming, which is identical on the wire
but lets the handler abort the call while its request is still arriving.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import grpc

from proxy import errors
from proxy.server.allocator import release_receive_buffers, resident_bytes
from proxy.server.responses import Context, abort

UPLOAD_TIMEOUT_SECONDS: Final = 30.0
# grpcio does not report how much it has buffered, so the process's memory growth is limited.
MAX_MEMORY_GROWTH_BYTES: Final = 128 * 1024 * 1024
# The oldest uploads are exempt from the memory limit, so that a burst still makes progress.
EXEMPT_UPLOADS: Final = 3
_CHECK_INTERVAL_SECONDS: Final = 0.05


@dataclass(slots=True)
class _Upload:
    """A request message that is being received.

    Attributes:
        deadline: The event loop time by which it must have arrived.
        initial_memory: The resident size of the process when a check first saw the upload.
    """

    deadline: float
    initial_memory: int | None = None


class UploadLimiter(grpc.GenericRpcHandler):
    """Receives the requests of several services, and aborts slow or excessive uploads.

    The handlers of those services must be coroutines that take serialized requests.
    """

    def __init__(self, services: list[grpc.GenericRpcHandler]) -> None:
        self._services = services
        # Oldest first. Each key interrupts the handler that is waiting for the upload.
        self._uploads: dict[asyncio.Timeout, _Upload] = {}
        self._next_check: asyncio.TimerHandle | None = None

    def service(
        self, handler_call_details: grpc.HandlerCallDetails
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        """Return the handler for a call, or None if the method is unknown."""
        for service in self._services:
            method = service.service(handler_call_details)
            if method is None:
                continue
            serve = partial(self._serve, method)
            if method.response_streaming:
                return grpc.stream_stream_rpc_method_handler(
                    serve, None, method.response_serializer
                )
            return grpc.stream_unary_rpc_method_handler(serve, None, method.response_serializer)
        return None

    async def _serve(self, method: Any, _requests: object, context: Context) -> object:
        if method.request_streaming:
            return await method.stream_stream(self._receive_all(context), context)
        payload = await self._receive(context)
        if payload is None:
            # The caller has usually disconnected, in which case no status can be sent.
            with suppress(grpc.aio.BaseError):
                await abort(context, errors.InvalidArgument("the call has no request message"))
            return None
        behavior = method.unary_unary or method.unary_stream
        return await behavior(payload, context)

    async def _receive_all(self, context: Context) -> AsyncIterator[bytes]:
        while (payload := await self._receive(context)) is not None:
            yield payload

    async def _receive(self, context: Context) -> bytes | None:
        """Return the next request message, or None at the end of the stream."""
        loop = asyncio.get_running_loop()
        upload = _Upload(deadline=loop.time() + UPLOAD_TIMEOUT_SECONDS)
        interrupt = asyncio.timeout(None)
        self._uploads[interrupt] = upload
        self._schedule_check()
        try:
            async with interrupt:
                message = await context.read()
        except TimeoutError:
            if loop.time() < upload.deadline:
                await abort(context, errors.TooManyRequests())
            reason = f"the request did not arrive within {UPLOAD_TIMEOUT_SECONDS:g} s"
            await abort(context, errors.Timeout(reason))
        finally:
            self._uploads.pop(interrupt, None)
        return message if isinstance(message, bytes) else None

    def _schedule_check(self) -> None:
        if self._next_check is None:
            loop = asyncio.get_running_loop()
            self._next_check = loop.call_later(_CHECK_INTERVAL_SECONDS, self._check)

    def _check(self) -> None:
        """Interrupt the uploads that exceed a limit."""
        self._next_check = None
        if not self._uploads:
            return
        self._schedule_check()
        now = asyncio.get_running_loop().time()
        memory = resident_bytes()
        growth = 0
        for position, (interrupt, upload) in enumerate(list(self._uploads.items())):
            # An ordinary request arrives before a second check can see it.
            if upload.initial_memory is None:
                upload.initial_memory = memory
                continue
            growth = max(growth, memory - upload.initial_memory)
            is_excessive = growth > MAX_MEMORY_GROWTH_BYTES and position >= EXEMPT_UPLOADS
            if is_excessive or now >= upload.deadline:
                del self._uploads[interrupt]
                interrupt.reschedule(now)
        if growth > MAX_MEMORY_GROWTH_BYTES:
            release_receive_buffers(growth)
