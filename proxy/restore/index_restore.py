"""Compares one index with the target, and restores it in one transaction.

Planning and restoring run the same code. A restore therefore decides again under its locks, and
notices whatever Quickwit has written since the plan was made.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from typing import Final

import asyncpg

from proxy import errors
from proxy.cache.records import BackupTable
from proxy.postgres.errors import describe
from proxy.restore import BackupError
from proxy.restore.backup_file import BackupFile, SavedIndex, SavedSplit
from proxy.restore.metadata_merge import (
    creation_time,
    has_positions,
    has_same_storage,
    merge_metadata,
    retention_seconds,
)
from proxy.restore.plan import IndexPlan, SplitCount
from proxy.restore.split_merge import SplitAction, TargetSplit, decide, is_discarded
from proxy.restore.target import Target, TargetIndex, to_postgres_time

BATCH_ROWS: Final = 2000
BATCH_BYTES: Final = 4 * 1024 * 1024
# Failures that concern only this index: a concurrent writer, or a value that does not fit.
_INDEX_ERRORS: Final = (
    asyncpg.IntegrityConstraintViolationError,
    asyncpg.TransactionRollbackError,
    asyncpg.DataError,
)
_CHANGING_ACTIONS: Final = frozenset(
    (SplitAction.ADD, SplitAction.UNMARK, SplitAction.REFRESH, SplitAction.REMOVE)
)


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
            target: The database, or None to plan for an empty one.
            force: Restore the index even if the target looks healthier.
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
        self._expired_until = -math.inf
        # The target's unexpired documents that the file has, lacks, and may have in other splits.
        self._shared_documents = 0
        self._removed_documents = 0
        self._merged_documents = 0
        # The current batch.
        self._to_write: list[SavedSplit] = []
        self._to_delete: list[TargetSplit] = []
        self._read_splits = 0

    async def run(self) -> IndexPlan:
        """Return what was planned or done. Nothing is written if the result has an `error`.

        Raises:
            BackupError: The file is damaged, or the target has changed since it was planned.
        """
        if self._plan.error is not None:
            return self._plan
        try:
            if self._target is None:
                await self._merge()
                return self._plan
            async with self._target.transaction(writes=self._writer is not None):
                await self._merge()
                if self._writer is not None and self._plan.conflicts and not self._force:
                    raise BackupError(
                        f"stopped at index `{self._index.index_id}`, which has just changed "
                        f"({'; '.join(self._plan.conflicts)}): keep Quickwit away from the target"
                    )
        except errors.JsonDeserializeError as error:
            self._plan.error = f"its metadata cannot be merged ({error}): try an empty database"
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

        stored_metadata = None if existing is None else existing.index_metadata_json
        retention = max(retention_seconds(metadata), retention_seconds(stored_metadata or metadata))
        self._expired_until = time.time() - retention
        await self._merge_splits(splits_uid)
        if self._target is not None and splits_uid is not None:
            await self._report_discarded_splits(self._target, splits_uid)
        self._report_split_conflicts()
        await self._merge_delete_tasks(replaced_uid)
        await self._merge_metadata_and_shards(metadata, stored_metadata)
        if self._writer is not None and not _CHANGING_ACTIONS.isdisjoint(self._actions):
            await self._writer.announce_restore()

    async def _check_replacement(self, target: Target, other: TargetIndex, metadata: str) -> None:
        """Decide whether an index with the same ID and another UID can be replaced."""
        data = await target.index_data(other.index_uid)
        has_data = data.has_splits or data.has_unindexed_shards or data.has_metrics_splits
        if has_data:
            self._plan.conflicts.append(f"its ID belongs to `{other.index_uid}`, which has data")
        is_elsewhere = data.has_splits and not has_same_storage(other.index_metadata_json, metadata)
        if data.has_metrics_splits or is_elsewhere:
            self._plan.error = (
                "the other index's splits cannot be moved, because they are metrics or have "
                "another `index_uri`: restore into another database"
            )
        elif has_data:
            self._plan.notes.append(
                "the other index's splits are moved into it, and removed if they predate the last "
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
        removed_until = -math.inf if target_uid is None else await self._survey(target_uid)
        async for saved, stored in self._pair_splits(target_uid):
            action = decide(saved, stored, self._synced_at)
            self._actions[action] += 1
            if stored is not None and action in _CHANGING_ACTIONS:
                self._to_delete.append(stored)
            if stored is not None and action is SplitAction.REMOVE:
                self._count_removed(stored)
            if saved is not None:
                self._read_splits += 1
                plan.max_opstamp = max(plan.max_opstamp, saved.delete_opstamp)
                if action in _CHANGING_ACTIONS:
                    self._to_write.append(saved)
                    batch_bytes += len(saved.metadata_json or "")
                self._count_saved(saved, action, removed_until)
                if stored is None:
                    oldest_missing = min(oldest_missing, saved.published_at)
                elif action is SplitAction.KEEP:
                    newest_shared = max(newest_shared, saved.published_at)
            if self._read_splits + len(self._to_delete) >= BATCH_ROWS or batch_bytes >= BATCH_BYTES:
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

    async def _survey(self, target_uid: str) -> float:
        """Correct the time of the last sync, and return where the splits to remove end in time."""
        removed_until = -math.inf
        async for saved, stored in self._pair_splits(target_uid):
            action = decide(saved, stored, self._synced_at)
            if stored is not None and action is SplitAction.NEWER_MARK:
                # The file has missed this write, however old it looks. If it is a merge, keeping
                # the mark is safe only together with the output, which has the same timestamp.
                self._synced_at = min(self._synced_at, stored.updated_at)
            elif stored is not None and action is SplitAction.REMOVE:
                removed_until = max(removed_until, _end_time(stored))
        return removed_until

    def _count_removed(self, stored: TargetSplit) -> None:
        self._plan.removed.add(stored.num_docs)
        if _end_time(stored) > self._expired_until:
            self._removed_documents += stored.num_docs

    def _count_saved(self, saved: SavedSplit, action: SplitAction, removed_until: float) -> None:
        if action in (SplitAction.ADD, SplitAction.UNMARK):
            self._plan.added.add(saved.num_docs)
        if _end_time(saved) <= self._expired_until:
            return
        if action in (SplitAction.KEEP, SplitAction.REFRESH, SplitAction.NEWER):
            self._shared_documents += saved.num_docs
        elif saved.time_range_start is None or saved.time_range_start <= removed_until:
            # A split that starts later has only new documents, which do not make up for a loss.
            self._merged_documents += saved.num_docs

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

    async def _flush(self) -> None:
        if self._writer is not None and self._to_delete:
            await self._writer.delete_splits(self._to_delete)
        if self._writer is not None and self._to_write:
            await self._writer.add_splits(self._index.index_uid, self._to_write)
        self._on_splits(self._read_splits)
        self._to_write = []
        self._to_delete = []
        self._read_splits = 0

    async def _report_discarded_splits(self, target: Target, target_uid: str) -> None:
        """Report marks that neither a merge nor retention explains.

        They are not undone, because the janitor deletes a split's file before its row.
        """
        if not self._actions[SplitAction.NEWER] and not self._actions[SplitAction.NEWER_MARK]:
            return
        last_merge = await target.last_merge(target_uid)
        in_file = SplitCount()
        newer = SplitCount()
        async for saved, stored in self._pair_splits(target_uid):
            if stored is None or _end_time(stored) <= self._expired_until:
                continue
            if is_discarded(saved, stored, self._synced_at, last_merge):
                count = newer if saved is None else in_file
                count.add(stored.num_docs)
        for count, owner in ((in_file, "the file's"), (newer, "the target's newer")):
            if count.splits:
                self._plan.deletions.append(
                    f"{count.documents:,} documents in {count.splits:,} of {owner} splits are "
                    "marked for deletion without a replacement"
                )

    def _report_split_conflicts(self) -> None:
        plan = self._plan
        marks = self._actions[SplitAction.NEWER_MARK]
        if newer := marks + self._actions[SplitAction.NEWER] + self._actions[SplitAction.UNMARK]:
            plan.conflicts.append(
                f"Quickwit has written {newer:,} of its splits since the file's last sync, or too "
                "close to it to tell"
            )
        if marks:
            plan.notes.append(f"{marks:,} of the file's splits stay marked for deletion")
        total = self._shared_documents + self._removed_documents
        lost = self._removed_documents - self._merged_documents
        if lost > total / 2:
            plan.conflicts.append(f"it would lose {lost:,} of its {total:,} unexpired documents")

    # Everything else

    async def _merge_metadata_and_shards(self, saved: str, stored: str | None) -> None:
        plan = self._plan
        index_uid = self._index.index_uid
        is_redacted = self._file.header.backup.is_redacted
        merged = merge_metadata(saved, stored, is_redacted=is_redacted)
        plan.notes += merged.notes
        shards = self._file.rows(BackupTable.SHARDS, index_uid).values()
        if self._index.split_count == 0 and has_positions(saved):
            plan.notes.append(
                "the file has no splits for it, but its sources resume from the file's positions: "
                "to index metrics or deleted rows again, recreate the sources, and rewind their "
                "consumer groups"
            )
        rewound = merged.rewound_sources
        if self._target is not None and stored is not None:
            rewound |= await self._target.sources_ahead(index_uid, shards)
        for source_id in sorted(rewound):
            plan.conflicts.append(f"source `{source_id}` would go back to the file's position")
        if self._writer is not None and (stored is not None or merged.text != saved):
            await self._writer.set_metadata(index_uid, merged.text)
        if self._writer is not None and shards:
            await self._writer.put_shards(shards)

    async def _merge_delete_tasks(self, replaced_uid: str | None) -> None:
        plan = self._plan
        index_uid = self._index.index_uid
        tasks = self._file.rows(BackupTable.DELETE_TASKS, index_uid)
        plan.max_opstamp = max([plan.max_opstamp, *map(int, tasks)])
        if tasks:
            plan.notes.append(f"Quickwit will apply its delete tasks {sorted(map(int, tasks))}")
        if tasks and self._actions[SplitAction.NEWER]:
            plan.notes.append("they may also erase matching documents in the target's newer splits")
        if self._target is None:
            return
        clashes = await self._target.compare_delete_tasks(index_uid, tasks.values(), replaced_uid)
        if clashes.reused:
            plan.conflicts.append(f"other delete tasks now have its opstamps {clashes.reused}")
            plan.notes.append(f"the file's delete tasks {clashes.reused} must be created again")
        if clashes.newer:
            plan.conflicts.append(f"the file lacks its delete tasks {clashes.newer}")
            plan.notes.append(
                f"the target's delete tasks {clashes.newer} still apply, but may skip restored "
                "splits: create them again"
            )
        if clashes.newer and self._index.split_count:
            plan.deletions.append(
                f"the target's delete tasks {clashes.newer} may erase the file's documents"
            )
        if self._writer is not None:
            await self._writer.add_delete_tasks(tasks.values())


def _end_time(split: SavedSplit | TargetSplit) -> float:
    return math.inf if split.time_range_end is None else split.time_range_end
