"""Serves searchers' calls from a replica node's cache."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from typing import TypeAlias, TypeVar

from proxy import errors
from proxy.cache import Cache
from proxy.cache.serving.reader import CacheReader
from proxy.config import NodeConfig
from proxy.routing.consistency import Consistency
from proxy.routing.freshness import oldest
from proxy.routing.requirements import Requirements
from proxy.routing.retries import AttemptError, Failure
from proxy.server.server_call import Origin, StartedResponse
from proxy.telemetry.metrics import CacheMiss, Metrics

T = TypeVar("T")
CacheRead: TypeAlias = Callable[[CacheReader], AsyncGenerator[T, None]]


class CacheHandler:
    """Reads from the cache, and never waits for the database."""

    def __init__(self, config: NodeConfig, cache: Cache, metrics: Metrics) -> None:
        self._config = config
        self._cache = cache
        self._metrics = metrics

    async def start(self, read: CacheRead[T], *, is_stale: bool) -> StartedResponse[T]:
        """Wait for the first result of a read.

        Args:
            is_stale: How the cache was ranked. A second look at the clock could mark a read that
                allows no stale response.

        Raises:
            AttemptError: The cache cannot be read.
        """
        freshness = self._cache.freshness
        first = None
        request_error = None
        try:
            reader = self._cache.reader
            if reader is None:
                raise errors.Unavailable(f"the cache of node {self._config.node_id} is unavailable")
            results = read(reader)
            first = await anext(results, None)
        except errors.Unavailable as error:
            self._metrics.cache_misses[CacheMiss.ERROR] += 1
            raise AttemptError(Failure.BACKEND, error) from None
        except errors.MetastoreError as error:
            # The database would return the same errors, and must not receive the cache's overload.
            request_error = error
        self._metrics.cache_hits += 1
        # Sync may have committed just before the snapshot was taken. That usually makes the data
        # newer, but after a failover it can make it older.
        if self._cache.freshness is not freshness:
            freshness = oldest((freshness, self._cache.freshness))
        origin = Origin(freshness, is_stale, is_cached=True)
        return StartedResponse(first, results, request_error, origin)

    def count_miss(self, requirements: Requirements) -> None:
        """Count a stale-tolerant read that did not try the cache, by its reason."""
        if requirements.consistency is not Consistency.EVENTUAL:
            reason = CacheMiss.CONSISTENCY
        elif self._cache.reader is None:
            reason = CacheMiss.UNAVAILABLE
        elif not requirements.allows_cache:
            reason = CacheMiss.UNSUPPORTED
        else:
            reason = CacheMiss.STALE
        self._metrics.cache_misses[reason] += 1
