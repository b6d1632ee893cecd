"""Compares the full contents of the cache with the database, on request."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Sequence
from typing import TypeAlias

from proxy import errors
from proxy.cache.records import CachedIndex, CachedSplit, SplitRange, batch_by_size
from proxy.cache.serving.reader import CacheReader
from proxy.cache.sync.reconciler import Reconciler
from proxy.cache.sync.source import SyncSource
from proxy.cache.sync.store import Store
from proxy.proto.metastore_proxy.v1.proxy_pb2 import CacheDifference, CacheProgress

VerifyEvent: TypeAlias = CacheProgress | CacheDifference


class Verifier:
    """One verification run.

    The sync task calls `step` in the snapshot of a poll that it has just applied, so concurrent
    writes do not show up as differences. The requesting task consumes `events`.

    Rows are compared by primary key, whereas searches use other SQLite indexes. The run therefore
    starts by checking the file's structure, and fails if the file has to be rebuilt.

    Index metadata is repaired immediately. Splits are only invalidated, and the sync task repairs
    them all at the end, so that readers never see a half-repaired index.

    Attributes:
        damaged_index_uids: The indexes whose splits need a repair.
    """

    def __init__(self, source: SyncSource, store: Store, reconciler: Reconciler) -> None:
        self.damaged_index_uids: set[str] = set()
        self._source = source
        self._store = store
        self._reconciler = reconciler
        self._ranges = self._plan_ranges()
        self._queue: asyncio.Queue[VerifyEvent | errors.Unavailable | None] = asyncio.Queue()
        self._checked_rows = 0
        self._is_structure_intact = False
        self._is_abandoned = False

    async def events(self, reader: CacheReader) -> AsyncGenerator[VerifyEvent, None]:
        """Yield events until the run finishes. Closing the generator ends the run early."""
        try:
            await reader.check_structure()
            self._is_structure_intact = True
            while (event := await self._queue.get()) is not None:
                if isinstance(event, errors.Unavailable):
                    raise event
                yield event
        finally:
            self._is_abandoned = True

    @property
    def is_waiting_for_consumer(self) -> bool:
        """Whether the structure check is running, or the previous step's events are unread."""
        is_ready = self._is_structure_intact and self._queue.empty()
        return not (is_ready or self._is_abandoned)

    def finish(self, error: errors.Unavailable | None = None) -> None:
        """End the stream of events, optionally with an error."""
        self._queue.put_nowait(error)

    async def step(self) -> bool:
        """Compare the next range, or return False if there is nothing left to compare."""
        split_range = await anext(self._ranges, None)
        if split_range is None or self._is_abandoned:
            return False
        if not split_range.start:
            await self._compare_indexes(split_range.index_uids)
        await self._compare_splits(split_range)
        total_rows = max(self._store.row_count, self._checked_rows)
        self._queue.put_nowait(
            CacheProgress(checked_rows=self._checked_rows, total_rows=total_rows)
        )
        return True

    async def _plan_ranges(self) -> AsyncGenerator[SplitRange, None]:
        index_uids = self._store.index_versions.keys() | await self._store.scan_index_uids()
        async for split_range in self._reconciler.ranges(dict.fromkeys(index_uids, 0)):
            yield split_range

    async def _compare_indexes(self, index_uids: Sequence[str]) -> None:
        versions = await self._source.index_versions(index_uids)
        for batch in batch_by_size(versions):
            cached = await self._store.read_indexes([index.index_uid for index in batch])
            for index in await self._source.fetch_indexes(batch):
                if kind := _classify(cached.get(index.index_uid), index):
                    self._queue.put_nowait(CacheDifference(kind=kind, index_uid=index.index_uid))
                    await self._store.put_indexes([index])
        absent = set(index_uids).difference(index.index_uid for index in versions)
        for index_uid in await self._store.read_indexes(absent):
            self._queue.put_nowait(
                CacheDifference(kind=CacheDifference.KIND_EXTRA, index_uid=index_uid)
            )
            await self._store.delete_index(index_uid)
        self._checked_rows += len(versions)

    async def _compare_splits(self, split_range: SplitRange) -> None:
        differences: list[CacheDifference] = []
        async for versions in self._reconciler.list_versions(split_range):
            for batch in batch_by_size(versions):
                keys = [split.key for split in batch]
                cached = await self._store.read_splits(keys)
                expected = {split.key: split for split in await self._source.fetch_splits(batch)}
                for key in keys:
                    if kind := _classify(cached.get(key), expected.get(key)):
                        differences.append(
                            CacheDifference(
                                kind=kind, index_uid=key.index_uid, split_id=key.split_id
                            )
                        )
                        self.damaged_index_uids.add(key.index_uid)
                        await self._store.invalidate_split(key)
            self._checked_rows += len(versions)
        await self._report_split_differences(differences)

    async def _report_split_differences(self, differences: Sequence[CacheDifference]) -> None:
        """Report the differences, except for those that concurrent deletes account for.

        The poller cannot see a split that is marked and deleted between two polls. Unlike a row
        that was added to the file externally, such a split is included in its index's digest.
        """
        database_counts = await self._reconciler.compare_counts(
            {difference.index_uid for difference in differences}
        )
        extra_counts = Counter(
            difference.index_uid
            for difference in differences
            if difference.kind == CacheDifference.KIND_EXTRA
        )
        explained_uids = {
            index_uid
            for index_uid, count in database_counts.items()
            if count + extra_counts[index_uid] <= self._store.digest(index_uid).row_count
        }
        for difference in differences:
            is_extra = difference.kind == CacheDifference.KIND_EXTRA
            if not (is_extra and difference.index_uid in explained_uids):
                self._queue.put_nowait(difference)


def _classify(
    cached: CachedIndex | CachedSplit | None, expected: CachedIndex | CachedSplit | None
) -> CacheDifference.Kind.ValueType | None:
    if cached == expected:
        return None
    if cached is None:
        return CacheDifference.KIND_MISSING
    if expected is None:
        return CacheDifference.KIND_EXTRA
    return CacheDifference.KIND_ALTERED
