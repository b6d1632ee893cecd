"""Tries one database's cache and the database itself, in the order of the ranking."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from functools import partial
from typing import Final, Generic, TypeVar

from proxy import errors
from proxy.client.client_call import GetRivals
from proxy.routing.ranking import Candidate, CandidateKind, LagLimits, best_candidates, best_usable
from proxy.routing.requirements import Requirements
from proxy.server.server_call import (
    Origin,
    ServerCall,
    StartedResponse,
    may_succeed_elsewhere,
    start_response,
)
from proxy.upstream.cache_handler import CacheHandler, CacheRead
from proxy.upstream.database_handler import DatabaseHandler, DatabaseQuery

_STALL_CHECK_INTERVAL_SECONDS: Final = 0.1


T_co = TypeVar("T_co", covariant=True)


class UpstreamRead(Generic[T_co]):
    """A `LocalRead` of one database. A candidate that has failed is not tried again.

    Attributes:
        requirements: The acceptable lag.
        origin: Describes the data of the latest candidate. Final once its response has ended.
        error: The error of the latest candidate that failed.
    """

    def __init__(
        self,
        call: ServerCall,
        requirements: Requirements,
        *,
        cache: CacheHandler | None,
        cache_read: CacheRead[T_co] | None,
        database: DatabaseHandler,
        database_query: DatabaseQuery[T_co],
        allows_last_resort: Callable[[], bool],
    ) -> None:
        """Prepare a read.

        Args:
            call: The call that the read belongs to.
            requirements: The acceptable lag.
            cache: The cache, or None if it is disabled.
            cache_read: How to read from it, or None if it cannot serve this read.
            database: Serves the read by SQL.
            database_query: How to read from it.
            allows_last_resort: Returns whether to wait for an unusable database if nothing else
                is left.
        """
        self.requirements = requirements
        self.origin = Origin()
        self.error: errors.MetastoreError | None = None
        self._call = call
        self._cache = cache
        self._cache_read = cache_read
        self._database = database
        self._database_query = database_query
        self._has_tried_database = False
        self._allows_last_resort = allows_last_resort

    def candidates(self) -> list[Candidate]:
        """Return the current state of the candidates that have not failed."""
        now = time.monotonic()
        candidates = []
        if self._cache is not None and self._cache_read is not None:
            lag = self.requirements.lag_of(self._cache.freshness, now)
            candidates.append(Candidate(CandidateKind.CACHE, lag))
        report = self._database.report
        if not self._has_tried_database and (report.is_usable or self._allows_last_resort()):
            lag = self.requirements.lag_of(report.freshness, now)
            candidates.append(Candidate(CandidateKind.DATABASE, lag, report.is_usable))
        return candidates

    async def start(self, get_rivals: GetRivals) -> StartedResponse[T_co] | None:
        """Start a response, or return None once a rival outranks the remaining candidates."""
        limits = self.requirements.limits
        while (best := select_local(self.candidates(), get_rivals, limits)) is not None:
            try:
                if best.kind is CandidateKind.CACHE:
                    # A second look at the clock could mark a read that allows no stale response.
                    self.origin.is_stale = not limits.is_fresh(best.lag)
                    return await self._start_from_cache()
                return await self._start_from_database(get_rivals)
            except errors.MetastoreError as error:
                if not _is_candidate_failure(best.kind, error):
                    raise
                self.error = error
        return None

    def explain(self) -> errors.MetastoreError:
        """Return why no candidate could be tried, and report the lag if that is the reason."""
        freshness = self._database.report.freshness
        if not self._database.report.is_usable:
            if self._cache is None or self._cache_read is None:
                return self._database.explain_unusable()
            freshness = self._cache.freshness
        self.origin.freshness = freshness
        self.origin.is_stale = True
        return self._database.explain_lag(freshness, self.requirements)

    def record_outcome(self) -> None:
        """Count a cache miss if the ranking passed over the cache."""
        if self._cache is not None and self._cache_read is not None:
            self._cache.record_outranked()

    async def _start_from_cache(self) -> StartedResponse[T_co]:
        read = self._cache_read
        self._cache_read = None
        if self._cache is None or read is None:
            raise errors.Unavailable("the cache cannot serve the request")
        return await start_response(self._cache.serve(read, self.origin))

    async def _start_from_database(self, get_rivals: GetRivals) -> StartedResponse[T_co]:
        self._has_tried_database = True
        self.origin.is_cached = False
        self.origin.is_stale = False

        def get_alternatives() -> Sequence[Candidate]:
            return [*self.candidates(), *get_rivals()]

        def has_alternative() -> bool:
            alternative = best_usable(get_alternatives(), self.requirements.limits)
            return alternative is not None or not self._allows_last_resort()

        messages = self._database.serve(
            self._call,
            self._database_query,
            self.requirements,
            self.origin,
            fail_fast=has_alternative,
            is_outranked=partial(self._is_database_outranked, get_alternatives),
        )
        try:
            return await _start_unless_stalled(
                messages, lambda: not self._database.report.is_usable and has_alternative()
            )
        except TimeoutError:
            raise self._database.explain_unusable() from None

    def _is_database_outranked(self, get_alternatives: GetRivals, lag: float | None) -> bool:
        """Rank again with the lag of the connection that the read has been given."""
        candidates = [Candidate(CandidateKind.DATABASE, lag), *get_alternatives()]
        best = best_usable(candidates, self.requirements.limits)
        return best is None or best.kind is not CandidateKind.DATABASE


def select_local(
    candidates: Sequence[Candidate], get_rivals: GetRivals, limits: LagLimits
) -> Candidate | None:
    """Return which of `candidates`, given in order of preference, serves a read, if any does."""
    # Rivals come later in the order, so they need not be examined while local data is fresh.
    for candidate in candidates:
        if candidate.is_usable and limits.is_fresh(candidate.lag):
            return candidate
    best = best_candidates([*candidates, *get_rivals()], limits) if candidates else []
    return best[0] if best and best[0].kind <= CandidateKind.DATABASE else None


def _is_candidate_failure(kind: CandidateKind, error: errors.MetastoreError) -> bool:
    if kind is CandidateKind.CACHE:
        # The database would return the same errors, and must not receive the cache's overload.
        return isinstance(error, errors.Unavailable)
    return may_succeed_elsewhere(error)


async def _start_unless_stalled(
    messages: AsyncGenerator[T_co, None], has_stalled: Callable[[], bool]
) -> StartedResponse[T_co]:
    """Start a response, or raise `TimeoutError` once a periodic check finds it stalled."""
    loop = asyncio.get_running_loop()
    timeout = asyncio.timeout(None)
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        if has_stalled():
            timeout.reschedule(loop.time())
        else:
            timer = loop.call_later(_STALL_CHECK_INTERVAL_SECONDS, check)

    timer = loop.call_later(_STALL_CHECK_INTERVAL_SECONDS, check)
    try:
        async with timeout:
            return await start_response(messages)
    finally:
        timer.cancel()
