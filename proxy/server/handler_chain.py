"""Serves a replica node's calls from the first of its sources that responds."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import aclosing
from typing import Final

from proxy import errors
from proxy.config import NodeConfig
from proxy.replication.monitor import DatabaseMonitor
from proxy.routing import consistency
from proxy.routing.backends import BackendStatus
from proxy.routing.cache_status import CacheStatus
from proxy.routing.node_state import NodeState
from proxy.routing.selection import Route, is_newer
from proxy.routing.sources import ReadSource, SourceConditions, order_sources
from proxy.server.cache_handler import CacheHandler
from proxy.server.call import QUICKWIT_TIMEOUT_SECONDS, CallHandler, ResponseMessages, ServerCall
from proxy.server.database_handler import DatabaseHandler
from proxy.server.forwarding_handler import ForwardingHandler
from proxy.telemetry.metrics import CacheMiss, Metrics

# The minimum time that a source has to start responding before the next one is tried.
MIN_ATTEMPT_SECONDS: Final = 1.0
_RECHECK_INTERVAL_SECONDS: Final = 0.25


class HandlerChain:
    """A `CallHandler` that tries other handlers in the order given by `order_sources`.

    Once a source has produced a message it serves the whole call, so that a response never mixes
    two snapshots.
    """

    def __init__(
        self,
        config: NodeConfig,
        monitor: DatabaseMonitor,
        metrics: Metrics,
        get_state: Callable[[], NodeState],
        *,
        cache: CacheHandler | None,
        database: DatabaseHandler,
        forwarding: ForwardingHandler | None,
    ) -> None:
        self._node_id = config.node_id
        self._monitor = monitor
        self._metrics = metrics
        self._get_state = get_state
        self._cache = cache
        self._forwarding = forwarding
        self._handlers: dict[ReadSource, CallHandler] = {ReadSource.DATABASE: database}
        if cache is not None:
            self._handlers[ReadSource.CACHE] = cache
        if forwarding is not None:
            self._handlers[ReadSource.PEERS] = forwarding

    async def handle(self, call: ServerCall) -> ResponseMessages:
        """Yield the response messages of the first source that produces any."""
        remaining = self._select_sources(call)
        try:
            while remaining:
                source = remaining.pop(0)
                call.start_attempt(fail_fast=bool(remaining) or call.is_forwarded)
                async with aclosing(self._handlers[source].handle(call)) as messages:
                    try:
                        first = await self._first_message(call, source, messages, remaining)
                    except errors.MetastoreError as error:
                        if remaining and _is_source_failure(source, error):
                            continue
                        raise
                    if first is not None:
                        yield first
                        async for message in messages:
                            yield message
                    return
        finally:
            if ReadSource.CACHE in remaining:
                self._metrics.cache_miss(CacheMiss.STALE)

    def _select_sources(self, call: ServerCall) -> list[ReadSource]:
        """Return the sources to try, and count a miss if the cache is not among them."""
        headers = consistency.read_headers(call.method, call.metadata)
        if self._cache is not None and call.method.is_stale_tolerant:
            self._cache.prepare(call, headers)
        conditions = self._conditions(call)
        sources = order_sources(call.method, headers, conditions, is_forwarded=call.is_forwarded)
        if conditions.cache is not None and ReadSource.CACHE not in sources:
            self._metrics.cache_miss(CacheMiss.STALE)
            if call.is_forwarded:
                self._check_database(conditions.cache)
        return sources

    def _check_database(self, cache: CacheStatus) -> None:
        """Keep a peer that was counting on the cache from waiting for an unusable database."""
        problem = self._monitor.report.problem
        if problem is not None:
            raise errors.Unavailable(f"node {self._node_id} has no database: {problem.detail}")
        if cache.is_blocked:
            raise errors.Unavailable(f"node {self._node_id} is waiting for a table lock")

    def _conditions(self, call: ServerCall) -> SourceConditions:
        cache = None if call.cache_query is None else self._cache
        return SourceConditions(
            node=self._get_state(),
            cache=None if cache is None else cache.status,
            database=self._monitor.freshness,
            get_peers=self._get_peers,
            now=time.monotonic(),
        )

    def _get_peers(self) -> Sequence[BackendStatus]:
        return () if self._forwarding is None else self._forwarding.backends()

    async def _first_message(
        self,
        call: ServerCall,
        source: ReadSource,
        messages: ResponseMessages,
        remaining: list[ReadSource],
    ) -> bytes | None:
        """Return a source's first message, or None if its response is empty.

        Raises:
            Timeout: The source is too slow, and the next one should be tried.
            Unavailable: A peer responded with older data than a local source has.
        """
        if source is ReadSource.CACHE or not remaining:
            return await anext(messages, None)

        halfway = time.monotonic() + min(call.time_remaining, QUICKWIT_TIMEOUT_SECONDS) / 2
        message = await _next_message_while(
            messages, lambda: _is_worth_waiting(source, remaining, self._conditions(call), halfway)
        )
        if source is ReadSource.PEERS and call.route == Route.STALE:
            # If the best peer fails, the client moves on to peers that may be older than this node.
            conditions = self._conditions(call)
            if any(is_newer(conditions.lag(local), call.peer_lag) for local in remaining):
                raise errors.Unavailable(f"node {call.served_by} has older data")
        return message


def _is_source_failure(source: ReadSource, error: errors.MetastoreError) -> bool:
    """Return whether another source might succeed where this one failed."""
    if source is ReadSource.CACHE:
        # The database would return the same errors, and must not receive the cache's overload.
        return isinstance(error, errors.Unavailable)
    return error.is_retryable


def _is_worth_waiting(
    source: ReadSource, remaining: list[ReadSource], conditions: SourceConditions, halfway: float
) -> bool:
    """Return whether to keep waiting for a slow source rather than try the next one.

    Args:
        source: The database or the peers.
        remaining: The sources that have not been tried yet.
        conditions: The current state of the sources.
        halfway: The monotonic time at which half of the caller's timeout has passed.
    """
    has_time = conditions.now < halfway
    if source is ReadSource.PEERS:
        # Stale local data is available. Wait only if that data has stopped advancing.
        return has_time and conditions.node.is_cache_only and conditions.has_confirmed_fresh_peer
    is_responsive = conditions.database is not None
    if conditions.cache is not None and ReadSource.CACHE in remaining:
        return has_time and is_responsive and not conditions.cache.is_blocked
    if any(peer.is_serving and peer.tables_locked for peer in conditions.get_peers()):
        return False
    # A database that responds to probes is merely slow, and the peers may be just as slow.
    return has_time or is_responsive


async def _next_message_while(
    messages: ResponseMessages, keep_waiting: Callable[[], bool]
) -> bytes | None:
    """Wait for a message for `MIN_ATTEMPT_SECONDS`, and then for as long as a condition holds."""
    loop = asyncio.get_running_loop()
    timeout = asyncio.timeout(None)
    timer: asyncio.TimerHandle

    def recheck() -> None:
        nonlocal timer
        if keep_waiting():
            timer = loop.call_later(_RECHECK_INTERVAL_SECONDS, recheck)
        else:
            timeout.reschedule(loop.time())

    timer = loop.call_later(MIN_ATTEMPT_SECONDS, recheck)
    try:
        async with timeout:
            return await anext(messages, None)
    except TimeoutError as error:
        raise errors.Timeout("the response did not start in time") from error
    finally:
        timer.cancel()
