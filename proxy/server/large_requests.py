"""Admission control for large gRPC requests.

Large metastore requests share a memory budget. No other service needs large requests, so those
services reject them. Requests are decompressed here rather than by grpcio, which would decompress
any number of them concurrently before the first handler runs.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, asynccontextmanager
from typing import Any, Final

import grpc
from google.protobuf.message import DecodeError

from proxy import errors
from proxy.rpcs import Rpc
from proxy.server.byte_budget import ByteBudget, Reservation
from proxy.server.request_limits import (
    SMALL_REQUEST_BYTES,
    check_structure,
    decompress,
    is_compressed,
)
from proxy.server.responses import Context, ReleaseOnAbort, abort, send_message

# A request's weight is its size plus a surcharge for each element, up to a maximum. Serving it
# takes roughly ten times that much memory. The budget leaves room next to the heaviest request,
# so that one blocked write cannot hold up searches.
_BYTES_PER_ELEMENT: Final = 24
_MAX_WEIGHT_BYTES: Final = 20 * 1024 * 1024
_BUDGET_BYTES: Final = 28 * 1024 * 1024

_MAX_QUEUED_BYTES: Final = 64 * 1024 * 1024
_QUEUE_TIMEOUT_SECONDS: Final = 10.0


class LargeRequestAdmission:
    """Checks large metastore requests, and limits their combined weight while they are served."""

    def __init__(self, max_message_size: int) -> None:
        self._max_message_size = max_message_size
        self._budget = ByteBudget(_BUDGET_BYTES)
        self._queued_bytes = 0
        # A check can take a second, which would delay other work in the default executor.
        self._executor = ThreadPoolExecutor(max_workers=2, thread_name_prefix="request-limits")

    def has_waiters(self) -> bool:
        """Return whether any request is waiting for its share of the budget."""
        return self._budget.has_waiters()

    @asynccontextmanager
    async def admit(self, rpc: Rpc, payload: bytes) -> AsyncIterator[bytes]:
        """Check a request, and reserve its share of the budget until the block exits.

        Yields:
            The uncompressed request.

        Raises:
            InvalidArgument: The request exceeds a limit.
            TooManyRequests: The queue is full, or the budget did not become available in time.
        """
        # A large compressed request has the maximum weight until its real size is known.
        weight = len(payload)
        if is_compressed(payload) and decompress(payload, SMALL_REQUEST_BYTES) is None:
            weight = _MAX_WEIGHT_BYTES
        loop = asyncio.get_running_loop()
        async with self._reserve(weight, len(payload)):
            request, weight = await loop.run_in_executor(self._executor, self._check, rpc, payload)
        async with self._reserve(weight, len(request)):
            yield request

    def _check(self, rpc: Rpc, payload: bytes) -> tuple[bytes, int]:
        """Enforce all limits, and return the uncompressed request and its weight."""
        request = decompress(payload, self._max_message_size)
        if request is None:
            raise errors.InvalidArgument(
                f"the request exceeds `grpc.max_message_size` ({self._max_message_size} bytes)"
            )
        return request, len(request) + _BYTES_PER_ELEMENT * check_structure(rpc, request)

    @asynccontextmanager
    async def _reserve(self, weight: int, request_bytes: int) -> AsyncIterator[None]:
        weight = min(weight, _MAX_WEIGHT_BYTES)
        reservation = Reservation()
        is_queue_full = self._queued_bytes + request_bytes > _MAX_QUEUED_BYTES
        if is_queue_full and not self._budget.has_room(reservation, weight):
            raise errors.TooManyRequests
        try:
            self._queued_bytes += request_bytes
            try:
                await self._budget.acquire(reservation, weight, _QUEUE_TIMEOUT_SECONDS)
            finally:
                self._queued_bytes -= request_bytes
            yield
        finally:
            self._budget.release(reservation)


class SmallRequestsOnly(grpc.GenericRpcHandler):
    """Wraps a service so that it rejects any request larger than `SMALL_REQUEST_BYTES`."""

    def __init__(self, service: grpc.GenericRpcHandler) -> None:
        self._service = service

    def service(
        self, handler_call_details: grpc.HandlerCallDetails
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        """Return the handler for a call, or None if the method belongs to another service."""
        method = self._service.service(handler_call_details)
        return None if method is None else _with_size_check(method)


def _with_size_check(method: Any) -> grpc.RpcMethodHandler[Any, Any]:
    """Move deserialization into a method's handler, where it can fail with a proper status."""

    async def serve(received: Any, context: Context) -> object:
        with ReleaseOnAbort():
            if method.request_streaming:
                requests = (
                    await _decode_small(method, payload, context) async for payload in received
                )
                result = method.stream_stream(requests, context)
            else:
                behavior = method.unary_unary or method.unary_stream
                result = behavior(await _decode_small(method, received, context), context)
            if not inspect.isasyncgen(result):
                return await result
            async with aclosing(result) as responses:
                async for response in responses:
                    await send_message(context, response)
        return None

    if method.request_streaming:
        return grpc.stream_stream_rpc_method_handler(serve, None, method.response_serializer)
    if method.response_streaming:
        return grpc.unary_stream_rpc_method_handler(serve, None, method.response_serializer)
    return grpc.unary_unary_rpc_method_handler(serve, None, method.response_serializer)


async def _decode_small(method: Any, payload: bytes, context: Context) -> object:
    try:
        request = decompress(payload, SMALL_REQUEST_BYTES)
        if request is None:
            raise errors.InvalidArgument(
                f"the request exceeds this service's limit of {SMALL_REQUEST_BYTES} bytes"
            )
        return method.request_deserializer(request) if method.request_deserializer else request
    except DecodeError as error:
        await abort(context, errors.InvalidArgument(f"malformed request: {error}"))
    except errors.InvalidArgument as error:
        await abort(context, error)
