"""Serves the calls of a replica's node from its local copy, its database, or other nodes."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final

from proxy import errors
from proxy.cache import Cache
from proxy.config import NodeConfig
from proxy.routing import consistency
from proxy.routing.readiness import Readiness
from proxy.routing.sources import CopyReport, Source, order_sources
from proxy.rpcs import Rpc
from proxy.server.call import CALLER_TIMEOUT, Handler, ServerCall
from proxy.server.database_handler import DatabaseHandler, decode_request

# The least time that a source gets before the next one is asked, in seconds.
MIN_ATTEMPT: Final = 1.0
# Seconds between two checks whether a slow source is still worth the wait.
PROBE_PAUSE: Final = 0.5

Messages = AsyncGenerator[bytes, None]


@dataclass(frozen=True)
class ReplicaHandler:
    """A `Handler` that asks one source after the other: see `proxy.routing.sources`."""

    config: NodeConfig
    copy: Cache | None
    database: DatabaseHandler
    forwarding: Handler | None
    readiness: Callable[[], Readiness]

    async def answer(self, rpc: Rpc, request: bytes, call: ServerCall) -> Messages:
        """Yield the messages of the first source that begins to answer."""
        sources, search = self._find_sources(rpc, request, call)
        has_copy = sources[-1] in (Source.COPY, Source.STALE_COPY)
        for source in sources:
            is_last = source is sources[-1]
            # A call waits for a database that is away only where nobody else can serve it.
            call.may_wait = is_last and not call.is_forwarded
            call.route = "stale" if source is Source.STALE_COPY else ""
            if source is Source.OTHER_NODES and self.forwarding:
                messages = self.forwarding.answer(rpc, request, call)
            elif source is not Source.DATABASE and self.copy and search:
                messages = search
                call.describe(self.config, self.copy.freshness, (consistency.CACHE, "true"))
            else:
                messages = self.database.answer(rpc, request, call)
            async with aclosing(messages):
                try:
                    if is_last or messages is search:
                        first = await anext(messages, None)
                    else:
                        first = await self._begin_in_time(source, messages, call, has_copy)
                except errors.MetastoreError as error:
                    # Other errors of the copy are those that the database would give.
                    is_final = messages is search and not isinstance(error, errors.Unavailable)
                    if is_last or is_final or not error.is_retryable:
                        raise
                    continue
                if first is not None:
                    yield first
                    async for message in messages:
                        yield message
                return

    def _find_sources(
        self, rpc: Rpc, request: bytes, call: ServerCall
    ) -> tuple[list[Source], Messages | None]:
        """Return the sources of a call in their order, and the copy's answer, not begun yet."""
        copy, proxy = self.copy, self.config.proxy
        search = report = None
        if rpc.is_stale_tolerant and copy and copy.is_loaded:
            search = copy.search(rpc, decode_request(rpc, request))
            if search:
                lag = math.inf if copy.lag is None else copy.lag
                report = CopyReport(lag, copy.is_following, proxy.max_lag, proxy.serve_stale)
        headers, readiness = consistency.read_headers(rpc, call.metadata), self.readiness()
        sources = order_sources(rpc, headers, readiness, report, is_forwarded=call.is_forwarded)
        problem = self.database.monitor.report.problem
        if search and problem and call.is_forwarded and sources == [Source.DATABASE]:
            # The sender counted on the copy, and must not wait for a database that is silent.
            raise errors.Unavailable(f"node {self.config.node_id} has no database: {problem}")
        return sources, search

    async def _begin_in_time(
        self, source: Source, messages: Messages, call: ServerCall, has_copy: bool
    ) -> bytes | None:
        """Return the first message of a source that is not the last. `Timeout` when it is late.

        The database gets half of the caller's time, or a second where the copy comes after it, and
        more while it answers probes: then it is only slow, and other nodes may be as slow.

        Other nodes get a second, as an old answer is at hand. Where that answer would come from a
        copy that no longer follows, they get half of the caller's time while one of them is fresh.
        """
        loop, is_database = asyncio.get_running_loop(), source is Source.DATABASE
        started, half = loop.time(), min(call.time_left, CALLER_TIMEOUT) / 2
        timer: asyncio.TimerHandle

        def is_only_slow() -> bool:
            if is_database:
                return self.database.monitor.freshness is not None
            readiness, has_time = self.readiness(), loop.time() < started + half
            return readiness.serves_copy and readiness.has_fresh_backend and has_time

        def give_up() -> None:
            nonlocal timer
            if is_only_slow():
                timer = loop.call_later(PROBE_PAUSE, give_up)
            else:
                limit.reschedule(loop.time())

        seconds = half if is_database and not has_copy else 0.0
        timer = loop.call_later(max(MIN_ATTEMPT, seconds), give_up)
        try:
            async with asyncio.timeout(None) as limit:
                return await anext(messages, None)
        except TimeoutError as error:
            raise errors.Timeout("the answer did not begin in time") from error
        finally:
            timer.cancel()
