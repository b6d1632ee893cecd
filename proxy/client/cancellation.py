"""Cancels outgoing gRPC calls without leaking their messages.

grpcio frees a received message only when the task that waits for it resumes normally. If that task
is canceled just as the message arrives, the memory is lost for good. We therefore cancel only the
call, and let the task finish.

Workaround for grpcio 1.86.1: see `test_canceled_calls_free_their_responses`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import TypeVar

import grpc

T = TypeVar("T")


async def receive(operation: Awaitable[T]) -> T:
    """Await a response or a stream's next message. If canceled, follow up with `cancel_call`."""
    task = asyncio.ensure_future(operation)
    try:
        # Newer versions of `asyncio.shield` log the exception of an abandoned task.
        await asyncio.wait([task])
    except asyncio.CancelledError:
        task.add_done_callback(_ignore_result)
        raise
    return task.result()


def cancel_call(call: grpc.aio.Call) -> None:
    """Cancel a call, unless it has finished."""
    # The public method also cancels grpcio's own task, which waits for a unary response.
    if hasattr(call, "_cancel"):
        call._cancel("canceled by the caller")  # noqa: SLF001
    else:
        call.cancel()


def _ignore_result(task: asyncio.Future[T]) -> None:
    if not task.cancelled():
        task.exception()
