"""Serves searchers' calls from a replica node's cache."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from functools import partial
from typing import TypeAlias, TypeVar

from google.protobuf.message import Message

from proxy import errors
from proxy.cache import Cache
from proxy.cache.reader import CacheReader, to_cache_query
from proxy.config import NodeConfig
from proxy.metastore.index_reads import IndexBatch, IndexOperation
from proxy.routing.consistency import Consistency
from proxy.routing.freshness import Freshness, oldest
from proxy.routing.requirements import Requirements
from proxy.server.server_call import Origin
from proxy.telemetry.metrics import CacheMiss, Metrics

T = TypeVar("T")
CacheRead: TypeAlias = Callable[[CacheReader], AsyncGenerator[T, None]]


class CacheHandler:
    """Reads from the cache, and never waits for the database."""

    def __init__(self, config: NodeConfig, cache: Cache, metrics: Metrics) -> None:
        self._config = config
        self._cache = cache
        self._metrics = metrics

    @property
    def freshness(self) -> Freshness | None:
        """How current the cache is, or None if unknown."""
        return self._cache.freshness

    def prepare(self, request: Message, requirements: Requirements) -> CacheRead[bytes] | None:
        """Translate a stale-tolerant read. If the cache cannot serve it, count a miss instead."""
        if not self._check_eligibility(requirements):
            return None
        try:
            query = to_cache_query(request)
        except errors.Unsupported:
            self._metrics.cache_miss(CacheMiss.UNSUPPORTED)
            raise
        if query is None:
            self._metrics.cache_miss(CacheMiss.UNSUPPORTED)
            return None
        size = self._config.grpc.max_message_size
        return partial(CacheReader.read, query=query, max_message_size=size)

    def prepare_index_read(
        self, operation: IndexOperation, requirements: Requirements
    ) -> CacheRead[IndexBatch] | None:
        """Like `prepare`, for part of a call that spans several databases."""
        if not self._check_eligibility(requirements):
            return None
        return lambda reader: operation(reader.indexes)

    def record_outranked(self) -> None:
        """Count a query that the ranking gave to another candidate."""
        self._metrics.cache_miss(CacheMiss.STALE)

    async def serve(self, read: CacheRead[T], origin: Origin) -> AsyncGenerator[T, None]:
        """Yield the results of a prepared read, and describe their lag in `origin`.

        Raises:
            Unavailable: The cache cannot be read.
            MetastoreError: Any other error is the one that the database would return.
        """
        freshness = self._cache.freshness
        origin.is_cached = True
        is_hit = True
        try:
            reader = self._cache.reader
            if reader is None:
                raise errors.Unavailable(f"the cache of node {self._config.node_id} is unavailable")
            async with aclosing(read(reader)) as results:
                async for result in results:
                    yield result
        except errors.Unavailable:
            is_hit = False
            self._metrics.cache_miss(CacheMiss.ERROR)
            raise
        finally:
            if is_hit:
                self._metrics.cache_hit()
            # Sync may have committed just before the snapshot was taken. That usually makes the
            # data newer, but after a failover it can make it older.
            if self._cache.freshness is not freshness:
                freshness = oldest((freshness, self._cache.freshness))
            origin.freshness = freshness

    def _check_eligibility(self, requirements: Requirements) -> bool:
        if requirements.consistency is not Consistency.EVENTUAL:
            self._metrics.cache_miss(CacheMiss.CONSISTENCY)
            return False
        if self._cache.reader is None:
            self._metrics.cache_miss(CacheMiss.UNAVAILABLE)
            return False
        return True
