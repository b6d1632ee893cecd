"""The committed contents of a cache file, and the freshness reported to its readers."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final

from proxy.cache.clock import Clock
from proxy.cache.file import CacheFile, FileHeader
from proxy.cache.reader import CacheReader
from proxy.cache.store import Store, UnusableFileError
from proxy.routing.freshness import Freshness

# A reopened file that was last synced longer ago is not served until it has been reconciled.
MAX_FILE_AGE_SECONDS: Final = 24 * 3600


class CacheContents:
    """Publishes a store's writes to its reader, without ever overstating their freshness.

    Attributes:
        store: The write side of the file.
        freshness: How recent the committed contents are, or None if unknown.
    """

    def __init__(self, file: CacheFile, store: Store, fingerprint: str, clock: Clock) -> None:
        self.store = store
        self.freshness: Freshness | None = None
        self._fingerprint = fingerprint
        self._clock = clock
        self._system_id: str | None = None
        self._is_servable = False
        self._corruption: str | None = None
        self._reader = CacheReader(file.path, self._on_corruption)
        self._reader.retired_sequence = store.retired_sequence
        if store.header is not None:
            self._restore(store.header)

    @classmethod
    @asynccontextmanager
    async def open(
        cls, file: CacheFile, fingerprint: str, max_size_bytes: int, clock: Clock
    ) -> AsyncIterator[CacheContents]:
        """Open or create a cache file.

        Raises:
            UnusableFileError: The file is corrupt, incomplete, foreign or incompatible.
        """
        async with AsyncExitStack() as stack:
            file.make_private()
            store = Store(file, max_size_bytes)
            stack.push_async_callback(store.close)
            await store.open(fingerprint)
            contents = cls(file, store, fingerprint, clock)
            stack.push_async_callback(contents._reader.close)
            yield contents

    @property
    def reader(self) -> CacheReader | None:
        """The read side of the file, or None if the contents must not be served."""
        return self._reader if self._is_servable and self._corruption is None else None

    def check_integrity(self) -> None:
        """Raise `UnusableFileError` if a read has found the file to be damaged."""
        if self._corruption is not None:
            raise UnusableFileError(self._corruption)

    def bind_to(self, system_id: str | None) -> None:
        """Tie the file to a PostgreSQL cluster, if its system identifier is known.

        Raises:
            UnusableFileError: The file was loaded from a different cluster.
        """
        if system_id is None:
            return
        if self._system_id not in (None, system_id):
            raise UnusableFileError("the URI now leads to a different PostgreSQL cluster")
        self._system_id = system_id

    async def publish(self, freshness: Freshness | None, last_reconciliation: float) -> None:
        """Commit the store's writes, which must add up to a consistent snapshot."""
        header = FileHeader(
            fingerprint=self._fingerprint,
            system_id=self._system_id,
            synced_at=self._clock.now(),
            freshness=freshness,
            last_reconciliation=last_reconciliation,
        )
        # During the commit, a reader may see either state, so report the older one. That can be the
        # new state, after a switch to a standby that is further behind.
        if freshness is None or (self.freshness and freshness.as_of < self.freshness.as_of):
            self.freshness = freshness
        await self.store.commit(header, self._reader.purgeable_sequence)
        self._reader.retired_sequence = self.store.retired_sequence
        self.freshness = freshness
        self._is_servable = True

    def _restore(self, header: FileHeader) -> None:
        self._system_id = header.system_id
        now = self._clock.now()
        age_seconds = now.seconds_since(header.synced_at)
        if age_seconds is None or age_seconds <= MAX_FILE_AGE_SECONDS:
            self.freshness = header.freshness_at(now)
            self._is_servable = True

    def _on_corruption(self, reason: str) -> None:
        self._corruption = reason
