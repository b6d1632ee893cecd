"""Finds and repairs differences between cached splits and the database, whatever their cause."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from contextlib import aclosing

from proxy.cache.records import SplitKey, SplitRange, SplitVersion, batch_by_size, next_split_id
from proxy.cache.sync.source import SyncSource
from proxy.cache.sync.store import Store


class Reconciler:
    """Compares digests, lists versions where digests differ, and fetches rows where versions do.

    A range in which nothing is cached has nothing to compare, so its rows are fetched directly.
    All work is done in ranges of about `range_size` splits, which limits memory use and statement
    duration. The reconciler never commits; see `proxy.cache.sync.session` for when that is safe.
    """

    def __init__(self, source: SyncSource, store: Store, range_size: int) -> None:
        self._source = source
        self._store = store
        self._range_size = range_size

    async def compare_all(self) -> dict[str, int]:
        """Return the database's split count for each index that differs, using one table scan."""
        digests = await self._source.all_digests()
        differing = dict.fromkeys(self._store.digests.keys() - digests.keys(), 0)
        for index_uid, digest in digests.items():
            if digest != self._store.digest(index_uid):
                differing[index_uid] = digest.row_count
        return differing

    async def compare_counts(self, index_uids: Iterable[str]) -> dict[str, int]:
        """Return the database's split count for each of these indexes whose count differs."""
        counts = await self._source.split_counts(list(index_uids))
        return {
            index_uid: count
            for index_uid, count in counts.items()
            if count != self._store.digest(index_uid).row_count
        }

    async def find_cleared(self, index_uids: Sequence[str]) -> set[str]:
        """Return the indexes whose first cached splits are gone, even if they have new ones."""
        splits = await self._source.split_versions(await self._store.first_split_keys(index_uids))
        candidates = [split.key.index_uid for split in splits if split.version is None]
        return {index_uid for index_uid in candidates if await self._confirm_cleared(index_uid)}

    async def compare_range(self, split_range: SplitRange) -> set[str]:
        """Return the indexes that differ within a range."""
        if not split_range.is_partial:
            digests = await self._source.range_digests(split_range)
            return {uid for uid, digest in digests.items() if digest != self._store.digest(uid)}
        if await self._has_equal_digest(split_range):
            return set()
        # Collation alone can make the digests of a partial range differ, so confirm by key.
        async with aclosing(self.list_versions(split_range)) as pages:
            async for versions in pages:
                if await self._store.outdated_splits(versions):
                    return set(split_range.index_uids)
        return set()

    async def repair(self, split_counts: Mapping[str, int]) -> None:
        """Bring the splits of some indexes up to date, given their counts in the database."""
        async for split_range in self.ranges(split_counts):
            last_id = await self._store.last_split_id(split_range)
            index_uid = split_range.index_uids[0]
            missing_count = split_counts[index_uid] - self._store.digest(index_uid).row_count
            if not any(split_counts[uid] for uid in split_range.index_uids):
                await self._store.replace_splits(await self._store.split_keys(split_range), [])
            elif last_id is None:
                await self._fill(split_range)
            elif split_range.end is None and missing_count > self._range_size:
                # An interrupted load, or a long downtime, leaves the end of the index empty.
                boundary = next_split_id(last_id)
                await self._repair_range(SplitRange((index_uid,), split_range.start, boundary))
                await self._fill(SplitRange((index_uid,), boundary))
            else:
                await self._repair_range(split_range)
        if split_counts:
            await self._store.recompute_digests(split_counts)

    async def transfer(self, outdated: Iterable[SplitVersion]) -> None:
        """Fetch and store the published splits among `outdated`, and remove the others."""
        for batch in batch_by_size(outdated):
            splits = await self._source.fetch_splits(batch)
            await self._store.replace_splits([split.key for split in batch], splits)

    async def ranges(
        self, split_counts: Mapping[str, int], range_size: int | None = None, start: str = ""
    ) -> AsyncGenerator[SplitRange, None]:
        """Cover indexes with ranges, grouping small indexes and dividing large ones.

        The ranges are in sort order, so that `RangeScan` can resume at any of them.

        Args:
            split_counts: The indexes, each with its split count in the database, or 0 if unknown.
            range_size: Overrides the number of splits per range.
            start: The split ID at which to resume the first index.
        """
        range_size = range_size or self._range_size
        group: list[str] = []
        group_size = 0
        for index_uid in sorted(split_counts):
            size = max(split_counts[index_uid], self._store.digest(index_uid).row_count, 1)
            if group and group_size + size > range_size:
                yield SplitRange(tuple(group))
                group = []
                group_size = 0
            if size > range_size or start:
                while end := await self._store.range_end(index_uid, start, range_size):
                    yield SplitRange((index_uid,), start, end)
                    start = end
                yield SplitRange((index_uid,), start)
                start = ""
                continue
            group.append(index_uid)
            group_size += size
        if group:
            yield SplitRange(tuple(group))

    async def list_versions(
        self, split_range: SplitRange
    ) -> AsyncGenerator[list[SplitVersion], None]:
        """Yield the database's version of every split that either side has in a range.

        PostgreSQL and SQLite may sort text differently, so a cached split that PostgreSQL does not
        list could just belong to another range there. Such splits are looked up by key. Consecutive
        ranges still cover a whole index in either order.
        """
        unlisted = await self._store.split_keys(split_range)
        async for versions in self._source.range_versions(split_range, self._range_size):
            unlisted.difference_update(split.key for split in versions)
            yield versions
        if unlisted:
            yield await self._source.split_versions(unlisted)

    async def _confirm_cleared(self, index_uid: str) -> bool:
        """Require a large index to lack a second split, because its repair is never throttled."""
        split_id = await self._store.range_end(index_uid, "", self._range_size)
        # Near the end of an index, that split could have been published since it was cleared.
        if split_id is None or self._store.digest(index_uid).row_count < 2 * self._range_size:
            return True
        (split,) = await self._source.split_versions([SplitKey(index_uid, split_id)])
        return split.version is None

    async def _repair_range(self, split_range: SplitRange) -> None:
        if split_range.is_partial and await self._has_equal_digest(split_range):
            return
        async for versions in self.list_versions(split_range):
            await self.transfer(await self._store.outdated_splits(versions))

    async def _fill(self, split_range: SplitRange) -> None:
        """Transfer an empty range, writing each page while fetching the next."""
        writing: asyncio.Future[None] | None = None
        try:
            async for splits in self._source.range_splits(split_range, self._range_size):
                if writing is not None:
                    await writing
                # If the two databases sort differently, some of these may be cached after all.
                keys = [split.key for split in splits]
                writing = asyncio.ensure_future(self._store.replace_splits(keys, splits))
        except asyncio.CancelledError:
            # An error from the write would replace the cancellation, and sync would retry forever.
            if writing is not None:
                writing.cancel()
                writing = None
            raise
        finally:
            if writing is not None:
                await writing

    async def _has_equal_digest(self, split_range: SplitRange) -> bool:
        (digest,) = (await self._source.range_digests(split_range)).values()
        return digest == await self._store.range_digest(split_range)
