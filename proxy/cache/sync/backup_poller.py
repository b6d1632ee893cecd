"""Copies the tables that searches never read, but that make the cache a complete backup.

A shard position that is ahead of the splits would skip documents after a restore. These tables are
therefore read only in a snapshot whose splits have been polled. They may fall behind, if they are
unreadable or too expensive to scan, because that can at worst duplicate documents.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

import asyncpg

from proxy.cache.clock import Clock
from proxy.cache.records import RESTORE_KEY, BackupTable, RowDigest
from proxy.cache.sync.cpu_budget import CpuBudget
from proxy.cache.sync.source import DatabaseSnapshot, ReconciliationNeededError, SyncSource
from proxy.cache.sync.store import Store
from proxy.postgres.errors import describe

CPU_SHARE: Final = 0.02
# Every attempt to read a table adds an error to the server's log, or waits for a lock.
RETRY_INTERVAL_SECONDS: Final = 5.0
# A brief lock, such as autovacuum's, must not make a table count as unreadable.
LOCK_RETRY_DELAYS_SECONDS: Final = (0.1, 0.2, 0.4)
# How many transaction IDs a poll looks back to find writes that committed out of order.
OVERLAP_TRANSACTIONS: Final = 100
FETCH_ROWS: Final = 500
# The revision of a row that an earlier session has stored.
_UNKNOWN_REVISION: Final = 0


class BackupPoller:
    """Keeps the cached rows of each `BackupTable` equal to the database's.

    Like `IndexPoller`, it scans for changed revisions, which last only for one session.

    Attributes:
        errors: Why each unreadable table could not be synced.
    """

    def __init__(self, source: SyncSource, store: Store, clock: Clock) -> None:
        self.errors: dict[BackupTable, str] = {}
        self._source = source
        self._store = store
        self._clock = clock
        self._budget = CpuBudget(clock, share=CPU_SHARE, burst_seconds=0.3)
        # The revision of each cached row by its SQLite row ID, for the tables that this session has
        # read. A queue source has 100,000 shards, whose keys would take too much memory.
        self._revisions: dict[BackupTable, dict[int, int]] = {}
        self._retry_at = -math.inf
        self._polled_snapshot: DatabaseSnapshot | None = None

    async def poll(self, snapshot: DatabaseSnapshot) -> None:
        """Write the changes up to the source's open snapshot, without committing them.

        Raises:
            ReconciliationNeededError: `metastore-proxy restore` has written to the database.
        """
        if self._budget.is_exhausted():
            return
        cpu_before = self._source.cpu_seconds
        readable = [table for table in BackupTable if table not in self.errors]
        to_retry = list(self.errors) if self._clock.monotonic() >= self._retry_at else []
        if readable and snapshot.has_commits_since(self._polled_snapshot):
            if await self._try_sync(readable, snapshot) is not None:
                to_retry += readable
            self._polled_snapshot = snapshot
        for table in to_retry:
            await self._retry(table, snapshot)
        self._budget.charge(self._source.cpu_seconds - cpu_before)

    def covers(self, snapshot: DatabaseSnapshot) -> bool:
        """Return whether the readable tables have been synced up to a snapshot."""
        polled = self._polled_snapshot
        return snapshot is polled or not snapshot.has_commits_since(polled)

    async def _retry(self, table: BackupTable, snapshot: DatabaseSnapshot) -> None:
        error = await self._try_sync([table], snapshot)
        if error is None:
            self.errors.pop(table, None)
            return
        self.errors[table] = error
        self._retry_at = self._clock.monotonic() + RETRY_INTERVAL_SECONDS
        if table not in self._revisions:
            # This server may have lost commits, so the old rows could be ahead of its splits.
            await self._store.delete_backup_rows(await self._store.backup_row_ids(table))

    async def _try_sync(
        self, tables: Sequence[BackupTable], snapshot: DatabaseSnapshot
    ) -> str | None:
        """Sync some tables, and return the server's error if it rejected a statement."""
        connection = self._source.connection
        await connection.execute("SAVEPOINT backup")
        try:
            await self._lock(tables)
            await self._sync(tables, snapshot)
        except asyncpg.PostgresError as error:
            await connection.execute("ROLLBACK TO backup")
            return describe(error)
        return None

    async def _lock(self, tables: Sequence[BackupTable]) -> None:
        """Lock tables without waiting in the server.

        The snapshot has already locked `indexes`. A migration or `pg_restore` that holds one of
        these tables may be waiting for that, and a deadlock could abort it instead of sync.
        """
        connection = self._source.connection
        sql = f"LOCK {', '.join(tables)} IN ACCESS SHARE MODE NOWAIT"
        for delay in LOCK_RETRY_DELAYS_SECONDS:
            with suppress(asyncpg.LockNotAvailableError):
                await connection.execute(sql)
                return
            await connection.execute("ROLLBACK TO backup")
            await asyncio.sleep(delay)
        await connection.execute(sql)

    async def _sync(self, tables: Sequence[BackupTable], snapshot: DatabaseSnapshot) -> None:
        polled_xmax = self._polled_snapshot.xmax if self._polled_snapshot else 0
        transaction_count = snapshot.xmax - polled_xmax + OVERLAP_TRANSACTIONS
        for table, scan in (await self._source.backup_revisions(tables, transaction_count)).items():
            revisions = self._revisions.get(table)
            if revisions is None:
                row_ids = await self._store.backup_row_ids(table)
                revisions = dict.fromkeys(row_ids, _UNKNOWN_REVISION)
            ctids = scan.ctids
            await self._store_changed(table, ctids, revisions)
            if scan.digest != RowDigest(len(revisions), sum(revisions.values())):
                # A row was deleted, or written by an older transaction.
                if len(ctids) < scan.digest.row_count:
                    ctids = (await self._source.backup_revisions([table], None))[table].ctids
                    await self._store_changed(table, ctids, revisions)
                deleted = [
                    row_id for row_id, revision in revisions.items() if revision not in ctids
                ]
                await self._store.delete_backup_rows(deleted)
                for row_id in deleted:
                    del revisions[row_id]
            self._revisions[table] = revisions

    async def _store_changed(
        self, table: BackupTable, ctids: Mapping[int, str], revisions: dict[int, int]
    ) -> None:
        """Store the listed rows that are not among `revisions`, and add them to it."""
        known = {revision for revision in revisions.values() if revision in ctids}
        changed = [ctid for revision, ctid in ctids.items() if revision not in known]
        detects_restore = table is BackupTable.KV and table in self._revisions
        for start in range(0, len(changed), FETCH_ROWS):
            rows = await self._source.fetch_backup_rows(table, changed[start : start + FETCH_ROWS])
            if detects_restore and any(row.key == RESTORE_KEY for row in rows):
                # Restored splits keep their old timestamps, so polling would not find them.
                raise ReconciliationNeededError("a backup was restored into the database")
            row_ids = await self._store.put_backup_rows(table, rows)
            revisions.update(zip(row_ids, (row.revision for row in rows), strict=True))
