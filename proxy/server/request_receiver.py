"""Receives requests, and only a few at a time while the node is short of memory.

gRPC reveals the size of a request only once all of it is in memory, and its transfer cannot be
paused. Until the transfer starts, however, a call can send no more than its stream window. A small
request therefore arrives while it waits for its turn, and its transfer then completes immediately.

A transfer that takes long may be large, or come over a slow link, or have stalled. These look
alike, so it is rejected only if the node is short of memory and other calls are waiting.
"""

from __future__ import annotations

import asyncio
import contextvars
from dataclasses import dataclass
from typing import Final, NoReturn

from proxy import errors
from proxy.routing import consistency
from proxy.rpcs import Rpc
from proxy.server.memory_limit import MemoryLimit
from proxy.server.responses import Context, abort, send

# While the node is short of memory. A Quickwit node makes this many calls at a time.
_MAX_TRANSFERS: Final = 6
# The oldest transfers are never rejected, so that some large requests arrive even over a slow link.
_PROTECTED_TRANSFERS: Final = 2
# Each waiting call holds up to a stream window. Beyond this many, transfers lose their turn early.
_MAX_WAITING_CALLS: Final = 1024

# Time is counted in the ticks of a timer, so that a blocked event loop makes no transfer look slow.
_TICK_SECONDS: Final = 0.02
# A transfer is overdue this many ticks after its call arrived, and after it started.
# On a busy machine, gRPC's threads can be slow to deliver a request that is already there.
_CALL_TICKS: Final = 50
_TRANSFER_TICKS: Final = 20
# A transfer that started beyond `_MAX_TRANSFERS` must end soon after memory has become short.
_EXTRA_TRANSFER_TICKS: Final = 5


@dataclass(eq=False, slots=True)
class _Transfer:
    """A call whose request has yet to be received.

    Attributes:
        due_tick: When the transfer becomes overdue.
        rejection: Sends the status of a rejected call.
    """

    rpc: Rpc
    context: Context
    due_tick: int
    rejection: asyncio.Task[None] | None = None


class RequestReceiver:
    """Receives the requests of calls whose handlers are registered as taking a stream."""

    def __init__(self, memory_limit: MemoryLimit) -> None:
        self._memory_limit = memory_limit
        # Both are ordered oldest first. The event of a waiting call gives it its turn.
        self._started: dict[_Transfer, None] = {}
        self._waiting: dict[_Transfer, asyncio.Event] = {}
        self._tick = 0
        self._timer: asyncio.TimerHandle | None = None

    async def receive(self, rpc: Rpc, context: Context) -> bytes:
        """Return a call's request.

        Raises:
            AbortError: The call has failed, and its status has been sent.
            CancelledError: The caller has disconnected or canceled.
        """
        transfer = _Transfer(rpc, context, self._tick + _CALL_TICKS)
        try:
            if self._has_free_turn():
                self._started[transfer] = None
            else:
                await self._wait_for_turn(transfer)
            payload = await context.read()
            # A write must not report success for a message that it has ignored. A read RPC serves
            # its first message, as in Quickwit, because looking for another would slow it down.
            has_extra_message = not rpc.is_read and isinstance(await context.read(), bytes)
        finally:
            self._finish(transfer)
            # A rejected call must not start, even if its request has arrived in the meantime.
            if transfer.rejection is not None:
                await transfer.rejection
        if has_extra_message or not isinstance(payload, bytes):
            await _fail(transfer, errors.InvalidArgument(f"{rpc.name} takes exactly one message"))
        return payload

    async def _wait_for_turn(self, transfer: _Transfer) -> None:
        self._schedule_tick()
        if not self._waiting and not self._memory_limit.is_near():
            self._start(transfer)
            return
        turn = asyncio.Event()
        self._waiting[transfer] = turn
        if len(self._waiting) > _MAX_WAITING_CALLS:
            if self._memory_limit.is_near():
                self._reject(list(self._started)[_PROTECTED_TRANSFERS])
            self._start_next()
        await turn.wait()

    def _finish(self, transfer: _Transfer) -> None:
        self._waiting.pop(transfer, None)
        if transfer in self._started:
            del self._started[transfer]
            if self._waiting and (self._has_free_turn() or not self._memory_limit.is_near()):
                self._start_next()

    def _has_free_turn(self) -> bool:
        return len(self._started) < _MAX_TRANSFERS

    def _start_next(self) -> None:
        transfer = next(iter(self._waiting))
        self._start(transfer)
        self._waiting.pop(transfer).set()

    def _start(self, transfer: _Transfer) -> None:
        if self._has_free_turn():
            transfer.due_tick = max(transfer.due_tick, self._tick + _TRANSFER_TICKS)
        else:
            transfer.due_tick = self._tick + _EXTRA_TRANSFER_TICKS
        self._started[transfer] = None

    def _reject(self, transfer: _Transfer) -> None:
        del self._started[transfer]
        error = self._memory_limit.reject(transfer.rpc)
        # The status ends the transfer. Canceling it would leak a request that has just arrived.
        transfer.rejection = asyncio.create_task(_fail(transfer, error))

    def _schedule_tick(self) -> None:
        if self._timer is None:
            # The default context would keep the current call in memory.
            self._timer = asyncio.get_running_loop().call_later(
                _TICK_SECONDS, self._on_tick, context=contextvars.Context()
            )

    def _on_tick(self) -> None:
        self._timer = None
        self._tick += 1
        if not self._waiting and len(self._started) <= _MAX_TRANSFERS:
            return
        self._schedule_tick()
        if self._memory_limit.is_near():
            for transfer in list(self._started)[_PROTECTED_TRANSFERS:]:
                if transfer.due_tick <= self._tick:
                    self._reject(transfer)
            while self._waiting and self._has_free_turn():
                self._start_next()
            # Otherwise, a small request would wait for a full turn of every stalled one before it.
            if self._waiting and next(iter(self._waiting)).due_tick <= self._tick:
                self._start_next()
        elif self._waiting:
            # Starting all transfers at once would undo the recovery before the next check.
            self._start_next()


async def _fail(transfer: _Transfer, error: errors.MetastoreError) -> NoReturn:
    metadata = [] if transfer.rpc.is_read else [(consistency.NOT_STARTED, "true")]
    await send(abort(transfer.context, error, metadata))
    # `abort` always raises.
    raise asyncio.CancelledError
