"""Queues writes by index, so that a locked or busy index cannot hold up the others.

Writes to one index mostly run one at a time in PostgreSQL. Those that wait here instead hold no
database connection, and no part of the budget for large requests.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Final

from google.protobuf.message import DecodeError

from proxy import errors
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.server.request_summary import target_index
from proxy.server.server_call import ServerCall
from proxy.telemetry.metrics import Metrics

# While one write holds the index's lock, the next ones begin their transactions.
MAX_CONNECTIONS_PER_QUEUE: Final = 3
# A queue takes another connection only if that leaves this many free for each one that it holds.
_HEADROOM_FACTOR: Final = 2
# The combined weight of a queue's running writes. A heavier write runs alone.
_MAX_RUNNING_BYTES: Final = 2 * 1024 * 1024
# For the waiting writes of all queues.
MAX_WAITING_BYTES: Final = 64 * 1024 * 1024
# An allowance for the state of a call, apart from its request.
_CALL_BYTES: Final = 32 * 1024

# These RPCs lock only splits or shards. They have queues of their own, so that they neither wait
# for the index's row nor delay its publishes.
_LOCKED_ROWS: Final = {
    "MarkSplitsForDeletion": "splits",
    "MarkMetricsSplitsForDeletion": "splits",
    "MarkSketchSplitsForDeletion": "splits",
    "DeleteSplits": "splits",
    "DeleteMetricsSplits": "splits",
    "DeleteSketchSplits": "splits",
    "UpdateSplitsDeleteOpstamp": "splits",
    "AcquireShards": "shards",
    "DeleteShards": "shards",
    "PruneShards": "shards",
}


@dataclass(eq=False)
class _Write:
    weight: int
    started: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass
class _Queue:
    name: str
    running: set[_Write] = field(default_factory=set)
    waiting: deque[_Write] = field(default_factory=deque)
    waiting_bytes: int = 0


class WriteQueues:
    """Starts the writes of each queue in order, a few at a time. Every queue may always run one."""

    def __init__(self, connections: int | None, timeout: float, metrics: Metrics) -> None:
        """Create empty queues.

        Args:
            connections: The database connections for writes, or None if the node has none.
            timeout: Maximum wait in seconds.
            metrics: Counts rejected writes.
        """
        self._connections = connections
        self._timeout = timeout
        self._metrics = metrics
        self._queues: dict[str, _Queue] = {}
        self._running_count = 0
        self._waiting_bytes = 0

    @asynccontextmanager
    async def admit(self, call: ServerCall, weight: int) -> AsyncIterator[None]:
        """Wait for a write's turn, which lasts until the block exits.

        Args:
            call: A write whose request is uncompressed, and within the request limits.
            weight: The bytes that it needs from the budget for large requests.

        Raises:
            Unavailable: The queue is full. Quickwit retries this error, unlike `TooManyRequests`.
            Db: The wait timed out, as for a connection. Quickwit retries this error too.
            Timeout: The caller's deadline has passed.
        """
        name = _queue_name(call)
        queue = self._queues.setdefault(name, _Queue(name))
        write = _Write(weight + _CALL_BYTES)
        queue.waiting.append(write)
        try:
            self._start_writes(queue)
            if not write.started.is_set():
                await self._wait(call, queue, write)
            yield
        finally:
            if write.started.is_set():
                queue.running.remove(write)
                self._running_count -= 1
            else:
                queue.waiting.remove(write)
            self._start_writes(queue)
            if not queue.running:
                del self._queues[name]

    async def _wait(self, call: ServerCall, queue: _Queue, write: _Write) -> None:
        size = len(call.payload) + _CALL_BYTES
        # A queue must leave as much free as it already holds, so that other queues still have room.
        if self._waiting_bytes + size + queue.waiting_bytes > MAX_WAITING_BYTES:
            self._metrics.request_shed(call.method)
            raise errors.Unavailable(f"too many writes are waiting in the queue for {queue.name}")
        queued_at = time.monotonic()
        queue.waiting_bytes += size
        self._waiting_bytes += size
        try:
            async with asyncio.timeout(self._timeout):
                await write.started.wait()
        except TimeoutError:
            raise errors.Db(
                f"the write timed out after {self._timeout:g} s in the queue for {queue.name}"
            ) from None
        finally:
            queue.waiting_bytes -= size
            self._waiting_bytes -= size
            call.pool_wait += time.monotonic() - queued_at
        # grpcio cancels an expired call, but may not have done so yet.
        if call.time_remaining <= 0:
            raise errors.Timeout(f"the deadline expired in the queue for {queue.name}")

    def _start_writes(self, queue: _Queue) -> None:
        while queue.waiting and self._can_start(queue, queue.waiting[0]):
            write = queue.waiting.popleft()
            queue.running.add(write)
            self._running_count += 1
            write.started.set()

    def _can_start(self, queue: _Queue, write: _Write) -> bool:
        if not queue.running:
            return True
        if write.weight + sum(other.weight for other in queue.running) > _MAX_RUNNING_BYTES:
            return False
        if self._connections is None:
            return True
        held = len(queue.running)
        free = self._connections - self._running_count
        return held < MAX_CONNECTIONS_PER_QUEUE and free > _HEADROOM_FACTOR * held


def _queue_name(call: ServerCall) -> str:
    """Return what a write locks. Writes without exactly one index UID share a queue per RPC."""
    # `call.decode_request` would keep the message, which can be far larger than the payload.
    try:
        request = call.method.request_type.FromString(call.payload)
    except DecodeError:
        return call.rpc_name
    if isinstance(request, pb.OpenShardsRequest):
        index_ids = {target_index(subrequest) for subrequest in request.subrequests}
        index_id = index_ids.pop() if len(index_ids) == 1 else None
    else:
        index_id = target_index(request)
    if index_id is None:
        return call.rpc_name
    if rows := _LOCKED_ROWS.get(call.rpc_name):
        return f"the {rows} of index `{index_id}`"
    return f"index `{index_id}`"
