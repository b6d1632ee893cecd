"""Compares one index with the target, and restores it in one transaction.

Planning and restoring run the same code. A restore therefore decides again under its locks, and
notices whatever Quickwit has written since the plan was made.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from typing import Final

import asyncpg

from proxy import errors
from proxy.cache.records import BackupTable
from proxy.postgres.errors import describe
from proxy.restore.backup_file import BackupFile, SavedIndex, SavedSplit
from proxy.restore.metadata_merge import creation_time, has_same_storage, merge_metadata
from proxy.restore.plan import IndexPlan
from proxy.restore.split_merge import SplitAction, TargetSplit, decide
from proxy.restore.target import Target, TargetIndex, to_postgres_time

BATCH_ROWS: Final = 2000
BATCH_BYTES: Final = 4 * 1024 * 1024
# Failures that concern only this index: a concurrent writer, or a value that does not fit.
_INDEX_ERRORS: Final = (
    asyncpg.IntegrityConstraintViolationError,
    asyncpg.TransactionRollbackError,
    asyncpg.DataError,
)
_WRITING_ACTIONS: Final = (SplitAction.ADD, SplitAction.UNMARK, SplitAction.REFRESH)


class _SkippedError(Exception):
    """Rolls back the index's transaction."""


class IndexRestore:
    """One pass over one index, which either only plans or also writes."""

    def __init__(
        self,
        file: BackupFile,
        index: SavedIndex,
        target: Target | None,
        *,
        writes: bool,
        force: bool,
        on_splits: Callable[[int], None],
    ) -> None:
        """Prepare the pass.

        Args:
            target: The database, or None to plan for one that has no schema yet.
            force: Restore the index even if the target has newer work.
            on_splits: Called periodically with the number of the file's splits done since.
        """
        self._file = file
        self._index = index
        self._target = target
        self._writer = target if writes else None
        self._force = force
        self._on_splits = on_splits
        self._plan = IndexPlan(index, error=index.error)
        self._synced_at = to_postgres_time(file.header.backup.complete_until)
        self._actions: Counter[SplitAction] = Counter()
        # The current batch.
        self._to_write: list[SavedSplit] = []
        self._to_replace: list[TargetSplit] = []
        self._to_retire: list[TargetSplit] = []
        self._read_splits = 0

    async def run(self) -> IndexPlan:
        """Return what was planned or done. Nothing is written if the result `is_skipped`.

        Raises:
            BackupError: The file is damaged.
        """
        if self._plan.error is not None:
            return self._plan
        try:
            if self._target is None:
                await self._merge()
                return self._plan
            with suppress(_SkippedError):
                async with self._target.transaction(writes=self._writer is not None):
                    await self._merge()
                    if self._plan.is_skipped(force=self._force):
                        raise _SkippedError
        except errors.JsonDeserializeError as error:
            self._plan.error = f"its metadata cannot be merged with the target's: {error}"
        except _INDEX_ERRORS as error:
            self._plan.error = f"{describe(error)}: if Quickwit was writing to it, try again"
        return self._plan

    async def _merge(self) -> None:
        index = self._index
        metadata = self._file.index_metadata(index.index_uid)
        existing = None
        replaced_uid = None
        if self._target is not None:
            existing = await self._target.find_index(index.index_id, lock=self._writer is not None)
            if existing is not None and existing.index_uid != index.index_uid:
                replaced_uid = existing.index_uid
                await self._check_replacement(self._target, existing, metadata)
        if self._plan.error is not None:
            return
        splits_uid = None if existing is None else existing.index_uid
        if self._writer is not None and splits_uid != index.index_uid:
            await self._writer.create_index(index, metadata, creation_time(metadata), replaced_uid)
            splits_uid = None if existing is None else index.index_uid

        await self._merge_splits(splits_uid)
        has_newer_work = self._report_newer_work()
        await self._merge_delete_tasks(replaced_uid)
        merged = merge_metadata(
            metadata,
            None if existing is None else existing.index_metadata_json,
            is_redacted=self._file.header.backup.is_redacted,
            keeps_newer_work=has_newer_work,
        )
        self._plan.notes += merged.notes
        if self._writer is not None and (existing is not None or merged.text != metadata):
            await self._writer.set_metadata(index.index_uid, merged.text)
        await self._merge_shards(is_new_index=existing is None, has_newer_work=has_newer_work)
        changes = {*_WRITING_ACTIONS, SplitAction.RETIRE}
        if self._writer is not None and not changes.isdisjoint(self._actions):
            await self._writer.announce_restore()

    async def _check_replacement(self, target: Target, other: TargetIndex, metadata: str) -> None:
        """Decide whether an index with the same ID and another UID can be replaced."""
        data = await target.index_data(other.index_uid)
        description = f"its ID now belongs to another index, `{other.index_uid}`"
        is_elsewhere = data.has_splits and not has_same_storage(other.index_metadata_json, metadata)
        if data.has_metrics_splits or is_elsewhere:
            self._plan.error = (
                f"{description}, whose splits cannot be moved because they are metrics or have "
                "another `index_uri`: delete that index first"
            )
        elif data.has_splits or data.has_unindexed_shards:
            self._plan.conflicts.append(f"{description}, which has data")
            self._plan.notes.append(
                "the other index's splits are moved into it, and retired if they predate the last "
                "sync; its delete tasks and any documents that it has not published are dropped"
            )
        else:
            self._plan.notes.append(f"it replaces the empty index `{other.index_uid}`")

    # Splits

    async def _merge_splits(self, target_uid: str | None) -> None:
        plan = self._plan
        batch_bytes = 0
        oldest_missing = math.inf
        newest_shared = -math.inf
        async for saved, stored in self._pair_splits(target_uid):
            action = decide(saved, stored, self._synced_at)
            self._actions[action] += 1
            if stored is not None and action is SplitAction.RETIRE:
                self._to_retire.append(stored)
            if saved is not None:
                self._read_splits += 1
                plan.max_opstamp = max(plan.max_opstamp, saved.delete_opstamp)
                if action in _WRITING_ACTIONS:
                    batch_bytes += self._queue_write(saved, stored, action)
                if stored is None:
                    oldest_missing = min(oldest_missing, saved.published_at)
                elif action is SplitAction.KEEP:
                    newest_shared = max(newest_shared, saved.published_at)
            if self._read_splits + len(self._to_retire) >= BATCH_ROWS or batch_bytes >= BATCH_BYTES:
                await self._flush()
                batch_bytes = 0
        await self._flush()

        plan.malformed_splits = self._actions[SplitAction.MALFORMED]
        if oldest_missing <= newest_shared:
            # The janitor deletes a split's row together with its file, which leaves no trace.
            plan.notes.append(
                "the target lacks splits that are older than some that it has: if Quickwit has "
                "deleted them since the last sync, searches will fail on their missing files"
            )

    async def _pair_splits(
        self, target_uid: str | None
    ) -> AsyncIterator[tuple[SavedSplit | None, TargetSplit | None]]:
        """Join the splits of both sides by ID, without holding either in memory."""
        saved_splits = self._file.splits(self._index.index_uid)
        saved = next(saved_splits, None)
        if self._target is not None and target_uid is not None:
            async for stored in self._target.splits(target_uid, lock=self._writer is not None):
                while saved is not None and saved.split_id < stored.split_id:
                    yield saved, None
                    saved = next(saved_splits, None)
                if saved is not None and saved.split_id == stored.split_id:
                    yield saved, stored
                    saved = next(saved_splits, None)
                else:
                    yield None, stored
        while saved is not None:
            yield saved, None
            saved = next(saved_splits, None)

    def _queue_write(
        self, saved: SavedSplit, stored: TargetSplit | None, action: SplitAction
    ) -> int:
        """Add a split to the batch, and return its size."""
        if action is not SplitAction.REFRESH:
            self._plan.added.splits += 1
            self._plan.added.documents += saved.num_docs
        self._to_write.append(saved)
        if stored is not None:
            self._to_replace.append(stored)
        return len(saved.metadata_json or "")

    async def _flush(self) -> None:
        if self._target is not None and self._to_retire:
            self._plan.retired.splits += len(self._to_retire)
            self._plan.retired.documents += await self._target.count_documents(self._to_retire)
        if self._writer is not None and self._to_retire:
            await self._writer.mark_splits(self._to_retire, self._synced_at)
        if self._writer is not None and self._to_write:
            await self._writer.put_splits(self._index.index_uid, self._to_write, self._to_replace)
        self._on_splits(self._read_splits)
        self._to_write = []
        self._to_replace = []
        self._to_retire = []
        self._read_splits = 0

    def _report_newer_work(self) -> bool:
        """Record newer publishes and marks as a conflict, and return whether any would be kept."""
        published = self._actions[SplitAction.NEWER_PUBLISH]
        kept_marks = self._actions[SplitAction.NEWER_MARK]
        marked = kept_marks + self._actions[SplitAction.UNMARK]
        if published or marked:
            self._plan.conflicts.append(
                f"since the file's last sync, Quickwit has published {published:,} and marked "
                f"{marked:,} of its splits"
            )
        return published > 0 or kept_marks > 0

    # Shards and delete tasks

    async def _merge_shards(self, *, is_new_index: bool, has_newer_work: bool) -> None:
        index_uid = self._index.index_uid
        # Planning reads them too, so that damage is found before anything is written.
        shards = self._file.rows(BackupTable.SHARDS, index_uid).values()
        if self._writer is None:
            return
        if shards:
            await self._writer.put_shards(index_uid, shards, keeps_newer_work=has_newer_work)
        has_all_shards = BackupTable.SHARDS not in self._file.header.backup.unreadable_tables
        if has_all_shards and not is_new_index:
            await self._writer.delete_other_shards(index_uid, shards, self._synced_at)

    async def _merge_delete_tasks(self, replaced_uid: str | None) -> None:
        plan = self._plan
        index_uid = self._index.index_uid
        tasks = self._file.rows(BackupTable.DELETE_TASKS, index_uid)
        plan.max_opstamp = max([plan.max_opstamp, *map(int, tasks)])
        if self._target is None or plan.max_opstamp == 0:
            return
        clashes = await self._target.compare_delete_tasks(
            index_uid, tasks.values(), plan.max_opstamp, replaced_uid
        )
        if clashes.reused:
            plan.conflicts.append(f"other delete tasks now have its opstamps {clashes.reused}")
            plan.notes.append(f"the file's delete tasks {clashes.reused} must be created again")
        if clashes.overtaken:
            plan.notes.append(
                f"the target's delete tasks {clashes.overtaken} may skip restored splits: create "
                "them again"
            )
        if self._writer is not None:
            await self._writer.add_delete_tasks(tasks.values())
