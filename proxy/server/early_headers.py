"""Sends the response headers of a slow list before its first message.

A Quickwit node makes six metastore calls at a time, cancels each after 10 seconds, and retries it
twice (`metastore.rs` in `quickwit-serve`). All three rules stop applying to a list when its headers
arrive. Withholding them therefore blocks other searches, but sending them rules out a retry on
another node. So they are sent only if the list is merely slow, and this node then does the retries
and applies a timeout. If the node itself freezes after the headers, only `grpc.keep_alive` on the
searcher can end the call.

Early headers are empty. A response's origin is always in its trailers.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Self

import grpc

from proxy import errors
from proxy.config import NodeConfig
from proxy.server.responses import Context, send
from proxy.server.server_call import QUICKWIT_TIMEOUT_SECONDS, ServerCall

# Most lists have started or failed by then.
HEADER_DELAY_SECONDS: Final = 0.1
# The longest waits before Quickwit's two retries.
RETRY_BACKOFFS_SECONDS: Final = (1.0, 2.0)
_OVERLOAD_BACKOFF_SECONDS: Final = 0.25
# Without early headers, a searcher would have made three attempts of 10 seconds each.
# The limit also applies to the janitor and the indexers, unlike with Quickwit's own metastore.
FIRST_MESSAGE_TIMEOUT_SECONDS: Final = (1 + len(RETRY_BACKOFFS_SECONDS)) * QUICKWIT_TIMEOUT_SECONDS


@dataclass(slots=True)
class EarlyHeaderQuota:
    """Counts a node's lists that have sent their headers, but no message yet.

    Each of them lets its searcher start another call. Without a limit, a burst of searches would
    overload the database instead of queuing in the searcher.
    """

    limit: int
    used: int = 0

    @classmethod
    def from_config(cls, config: NodeConfig) -> Self:
        """Allow half as many lists as the node admits."""
        if config.role.uses_database:
            return cls(config.pool.max_connections)
        return cls(max(1, config.proxy.fallback_concurrency // 2))


class ResponseHeaders:
    """Decides when one call's headers are sent, and which retries that leaves to this node.

    Attributes:
        first_message_timeout: Takes the place of a searcher's timeout for a list. The owner must
            enter it before it serves a read.
    """

    def __init__(self, context: Context, call: ServerCall, quota: EarlyHeaderQuota) -> None:
        """Start the timer of a list. The owner must call `close` before it sends the status."""
        self._context = context
        self._call = call
        self._quota = quota
        self._started_at = time.monotonic()
        self._backoffs = iter(RETRY_BACKOFFS_SECONDS)
        self._were_sent_early = False
        self._is_closed = False
        self._task: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._has_timeout = call.method.is_streaming and call.may_be_from_quickwit
        timeout = FIRST_MESSAGE_TIMEOUT_SECONDS if self._has_timeout else None
        self.first_message_timeout = asyncio.timeout(timeout)
        # The routing client would mistake early headers for a response that is on its way.
        if call.method.is_streaming and not call.is_from_routing_client:
            self._timer = asyncio.get_running_loop().call_later(HEADER_DELAY_SECONDS, self._on_slow)

    async def send(self) -> None:
        """Send the call's `initial_metadata` ahead of its first message, unless it is too late."""
        if self._has_timeout:
            self.first_message_timeout.reschedule(None)
        await self.close()
        if self._call.initial_metadata and not self._were_sent_early:
            await send(self._context.send_initial_metadata(self._call.initial_metadata))

    def set_trailers(self) -> None:
        """Set the call's trailers, including any metadata that came too late for the headers."""
        trailers = self._call.trailing_metadata
        if self._were_sent_early:
            trailers = (*self._call.initial_metadata, *trailers)
        self._context.set_trailing_metadata(trailers)

    async def close(self) -> None:
        """Stop trying to send the headers early. Idempotent."""
        if self._is_closed:
            return
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        if self._task is None:
            return
        if self._were_sent_early:
            self._quota.used -= 1
            # Until this completes, grpcio would send headers again with a message or the status.
            await self._task
        else:
            self._task.cancel()

    def next_backoff(self, error: errors.MetastoreError) -> float | None:
        """Return the seconds after which to run a failed read again, or None to fail it."""
        if self._is_closed or self._call.is_shed or not self._call.may_be_from_quickwit:
            return None
        if isinstance(error, errors.TooManyRequests):
            # Quickwit does not retry this error, and its own node never rejects a list. Any other
            # read might still be queued in its searcher, but for the early headers of lists.
            may_wait = self._call.method.is_streaming or self._quota.used > 0
            elapsed = time.monotonic() - self._started_at
            has_time = self._were_sent_early or elapsed < QUICKWIT_TIMEOUT_SECONDS
            return _OVERLOAD_BACKOFF_SECONDS if may_wait and has_time else None
        if self._were_sent_early and error.is_transient:
            return next(self._backoffs, None)
        return None

    def _on_slow(self) -> None:
        self._task = asyncio.create_task(self._send_early(), name="early-headers")

    async def _send_early(self) -> None:
        while not await self._may_send_early():  # noqa: ASYNC110
            await asyncio.sleep(HEADER_DELAY_SECONDS)
        self._quota.used += 1
        self._were_sent_early = True
        # If the caller is gone, grpcio cancels the call's own task.
        with suppress(grpc.aio.BaseError, asyncio.InvalidStateError):
            await self._context.send_initial_metadata(())

    async def _may_send_early(self) -> bool:
        quota = self._quota
        is_responsive = self._call.is_source_responsive
        if is_responsive is None or quota.used >= quota.limit:
            return False
        # Other lists may use up the quota during the check.
        return await is_responsive() and quota.used < quota.limit
