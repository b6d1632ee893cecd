"""Sends response messages, metadata and errors to a gRPC caller."""

from __future__ import annotations

import asyncio
import contextvars
import time
from collections.abc import Awaitable
from typing import Any, Final, NoReturn, TypeAlias

import grpc

from proxy import errors
from proxy.errors import Code
from proxy.routing import consistency
from proxy.rpcs import METADATA_KEY, METADATA_TEXT, Metadata
from proxy.server.server_call import ServerCall

# How long a stream may stall while other calls are waiting for its resources. It applies only
# then, because a searcher does not retry a list that has started.
CONTENDED_STALL_TIMEOUT_SECONDS: Final = 2.0
_STALL_CHECK_INTERVAL_SECONDS: Final = 0.2

_STATUS_CODES: Final = {Code(status.value[0]): status for status in grpc.StatusCode}
_CONNECTION_HEADERS: Final = frozenset({"content-type", "te", "user-agent", "connection", "host"})

Context: TypeAlias = grpc.aio.ServicerContext[Any, Any]
MethodHandlers: TypeAlias = dict[str, "grpc.RpcMethodHandler[Any, Any]"]


class StallTimer:
    """Periodically wakes the writers that are waiting for a caller, so they can check for a stall.

    Nearly all writes complete immediately, so a timer for each one would be wasted work.

    Attributes:
        timeout: Seconds after which a write has stalled, or None for no limit.
    """

    def __init__(self, timeout: float | None) -> None:
        self.timeout = timeout
        self._wakeups: set[asyncio.Future[None]] = set()
        self._timer: asyncio.TimerHandle | None = None

    async def wait(self, wakeup: asyncio.Future[None]) -> None:
        """Wait for a future, completing it if it is still pending when the next check is due."""
        if self._timer is None:
            # The default context would keep the current call and its request in memory.
            self._timer = wakeup.get_loop().call_later(
                _STALL_CHECK_INTERVAL_SECONDS, self._wake_all, context=contextvars.Context()
            )
        self._wakeups.add(wakeup)
        try:
            await wakeup
        finally:
            self._wakeups.remove(wakeup)

    def _wake_all(self) -> None:
        self._timer = None
        for wakeup in self._wakeups:
            if not wakeup.done():
                wakeup.set_result(None)


class ResponseWriter:
    """Writes the messages of a streaming response, and detects a caller that stops reading.

    A stalled write is left pending rather than canceled. The first write carries the initial
    metadata, and if it is canceled, grpcio sends that metadata again with the status, which fails.

    Attributes:
        last_message_size: The size of the latest message, which a stalled write keeps in memory.
    """

    def __init__(self, context: Context, call: ServerCall, stall_timer: StallTimer) -> None:
        self.last_message_size = 0
        self._context = context
        self._call = call
        self._stall_timer = stall_timer
        self._write: asyncio.Task[None] | None = None
        self._wakeup: asyncio.Future[None] | None = None

    @property
    def is_stalled(self) -> bool:
        """Whether a write is still waiting for the caller to read."""
        return self._write is not None and not self._write.done()

    async def write(self, message: bytes) -> None:
        """Send one message.

        Raises:
            Timeout: The caller has stopped reading.
        """
        started = time.monotonic()
        loop = asyncio.get_running_loop()
        self.last_message_size = len(message)
        self._write = loop.create_task(self._send(message))
        try:
            while not self._write.done():
                self._check_stall(time.monotonic() - started)
                self._wakeup = loop.create_future()
                await self._stall_timer.wait(self._wakeup)
        finally:
            self._call.send_time += time.monotonic() - started
        self._write.result()
        self._call.messages += 1
        self._call.sent_bytes += len(message)

    async def flush(self) -> None:
        """Wait for a stalled write, which has to complete before the status can be sent."""
        if self._write is not None:
            await self._write

    async def _send(self, message: bytes) -> None:
        try:
            await send(self._context.write(message))
        finally:
            if self._wakeup is not None and not self._wakeup.done():
                self._wakeup.set_result(None)

    def _check_stall(self, seconds: float) -> None:
        timeout = self._stall_timer.timeout
        if timeout is None:
            return
        if seconds >= timeout:
            raise errors.Timeout(
                f"the caller did not read the response for {timeout:g} s "
                "(`proxy.stalled_stream_timeout`)"
            )
        if seconds < CONTENDED_STALL_TIMEOUT_SECONDS:
            return
        if any(is_contended() for is_contended in self._call.contention_checks):
            raise errors.Timeout(
                f"the caller did not read the response for {seconds:.0f} s "
                "while other requests were waiting"
            )


async def send(operation: Awaitable[None]) -> None:
    """Await the sending of a message or of headers.

    Raises:
        CancelledError: The caller has disconnected or canceled.
    """
    try:
        await operation
    except (grpc.aio.BaseError, asyncio.InvalidStateError):
        raise asyncio.CancelledError from None


def overloaded(message: str) -> errors.Unavailable:
    """Return a rejection that Quickwit retries, and that routers do not hold against the node."""
    error = errors.Unavailable(message)
    error.is_overload = True
    return error


async def abort(
    context: Context, error: errors.MetastoreError, metadata: Metadata = ()
) -> NoReturn:
    """Fail a call with a status and with Quickwit's encoding of the error in `qw-error-bin`."""
    if error.is_overload:
        metadata = (*metadata, (consistency.OVERLOADED, "true"))
    trailers = (*metadata, (errors.ERROR_METADATA_KEY, error.to_json()))
    await context.abort(_STATUS_CODES[error.code], errors.status_message(error), trailers)


class ReleaseOnAbort:
    """Catches the exception from `abort`, so that the failed request is freed immediately.

    grpcio stores the exception in the call, forming a reference cycle through the handler's frames.
    That keeps the request in memory until a garbage collection, which large byte strings do not
    trigger. grpcio raises the exception again itself when the handler returns.

    Workaround for grpcio 1.86.1: see `test_rejected_requests_are_freed`.
    """

    def __enter__(self) -> None:
        pass

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> bool:
        if not isinstance(error, grpc.aio.AbortError):
            return False
        error.__traceback__ = None
        error.__context__ = None
        return True


async def abort_if_relayed(context: Context, error: errors.MetastoreError) -> None:
    """If an error came from another node, fail the call with it exactly as it was received.

    This preserves error variants that this version does not recognize.
    """
    cause = error.__cause__
    if not isinstance(cause, grpc.aio.AioRpcError):
        return
    received = end_to_end_metadata(tuple(cause.trailing_metadata() or ()))
    if errors.ERROR_METADATA_KEY not in dict(received):
        return
    origin: dict[str, str] = {}
    if error.served_by:
        origin[consistency.SERVED_BY] = error.served_by
        origin[consistency.ROUTE] = error.route
    if error.lag is not None:
        origin[consistency.LAG] = consistency.format_lag(error.lag)
    trailers = [(key, value) for key, value in received if key not in origin]
    await context.abort(cause.code(), cause.details() or "", (*trailers, *origin.items()))


def end_to_end_metadata(metadata: Metadata) -> Metadata:
    """Return the metadata that a proxy passes on: what is valid, and not about one connection."""
    return tuple(
        (key, value) for key, value in metadata if not _is_hop_by_hop(key) and _is_valid(key, value)
    )


def _is_valid(key: str, value: str | bytes) -> bool:
    """Return whether grpcio can send a header. It receives any, but fails and leaks on others.

    Workaround for grpcio 1.86.1: see `test_forwarded_calls_succeed`.
    """
    if not METADATA_KEY.fullmatch(key):
        return False
    return isinstance(value, bytes) or METADATA_TEXT.fullmatch(value) is not None


def _is_hop_by_hop(key: str) -> bool:
    if key == "grpc-status-details-bin":
        return False
    return key.startswith(("grpc-", ":")) or key in _CONNECTION_HEADERS
