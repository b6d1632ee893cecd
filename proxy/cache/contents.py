"""The committed contents of a cache file, and the freshness reported to its readers."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final

from proxy.cache.clock import Clock
from proxy.cache.failures import UnusableFileError
from proxy.cache.file import CacheFile, FileHeader
from proxy.cache.reader import CacheReader
from proxy.cache.records import BackupState
from proxy.cache.size_limit import SizeLimit
from proxy.cache.store import Store
from proxy.routing.freshness import Freshness

# A reopened file that was last synced longer ago is not served until it has been reconciled.
MAX_FILE_AGE_SECONDS: Final = 24 * 3600

log = logging.getLogger(__name__)


class CacheContents:
    """Publishes a store's writes to its reader, without ever overstating their freshness.

    Attributes:
        store: The write side of the file.
        freshness: How recent the committed contents are, or None if unknown.
        index_uids: The UIDs of all indexes as of the last commit.
        defect: Why the file must be replaced, if it must. Until then, it serves what it can.
    """

    def __init__(self, file: CacheFile, store: Store, clock: Clock) -> None:
        self.store = store
        self.freshness: Freshness | None = None
        self.index_uids: frozenset[str] = frozenset()
        self.defect: UnusableFileError | None = None
        self._clock = clock
        self._system_id: str | None = None
        self._is_servable = False
        self._reader = CacheReader(file.path, self.record_defect)

    @classmethod
    @asynccontextmanager
    async def open(
        cls, file: CacheFile, fingerprint: str, size_limit: SizeLimit, clock: Clock
    ) -> AsyncIterator[CacheContents]:
        """Open or create a cache file.

        Raises:
            StorageError: The file cannot be accessed. `OSError` and `sqlite3.Error` mean the same.
        """
        async with AsyncExitStack() as stack:
            file.prepare()
            store = Store(file, size_limit)
            stack.push_async_callback(store.close)
            contents = cls(file, store, clock)
            stack.push_async_callback(contents._reader.close)
            try:
                await store.open(fingerprint)
            except UnusableFileError as error:
                contents.record_defect(error)
            if store.header is not None:
                contents._restore(store.header)
            yield contents

    @property
    def reader(self) -> CacheReader | None:
        """The read side of the file, or None if the contents must not be served."""
        return self._reader if self._is_servable else None

    def record_defect(self, error: UnusableFileError) -> None:
        """Schedule the file's replacement. The first reason is kept."""
        if self.defect is None:
            log.warning("the cache must be rebuilt", extra={"reason": str(error)})
            self.defect = error

    def check_integrity(self) -> None:
        """Raise `UnusableFileError` if the file has a known defect."""
        if self.defect is not None:
            raise self.defect

    def bind_to(self, system_id: str | None) -> None:
        """Tie the file to a PostgreSQL cluster, or record a defect if it belongs to another."""
        if self._system_id is None:
            self._system_id = system_id
        elif system_id not in (None, self._system_id):
            reason = "the URI now leads to a different PostgreSQL cluster"
            self.record_defect(UnusableFileError(reason))

    async def publish(
        self, freshness: Freshness | None, last_reconciliation: float, backup: BackupState
    ) -> None:
        """Commit the store's writes, which must add up to a consistent snapshot."""
        header = FileHeader(
            system_id=self._system_id,
            synced_at=self._clock.now(),
            freshness=freshness,
            last_reconciliation=last_reconciliation,
            backup=backup,
        )
        # During the commit, a reader may see either state, so report the older one. That can be the
        # new state, after a switch to a standby that is further behind.
        if freshness is None or (self.freshness and freshness.as_of < self.freshness.as_of):
            self.freshness = freshness
        has_writes = self.store.has_uncommitted_writes or not self._is_servable
        await self.store.commit(header, self._reader.purgeable_sequence)
        self._reader.retired_sequence = self.store.retired_sequence
        if has_writes and self.store.index_versions.keys() != self.index_uids:
            self.index_uids = frozenset(self.store.index_versions)
        self.freshness = freshness
        self._is_servable = True

    def _restore(self, header: FileHeader) -> None:
        self._system_id = header.system_id
        self.index_uids = frozenset(self.store.index_versions)
        self._reader.retired_sequence = self.store.retired_sequence
        now = self._clock.now()
        age_seconds = now.seconds_since(header.synced_at)
        if age_seconds is None or age_seconds <= MAX_FILE_AGE_SECONDS:
            self.freshness = header.freshness_at(now)
            self._is_servable = True
