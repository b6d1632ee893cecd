"""Serves searchers' requests from a cache file, with the responses that PostgreSQL would give.

A list of splits holds no SQLite snapshot while it is being sent. It selects a page of document IDs
at a time, and each message is then built from a batch of those IDs. This is consistent because
documents are immutable, and removed splits are purged only when no list can still need them. A slow
caller therefore neither holds a connection nor prevents WAL checkpoints.
"""

from __future__ import annotations

import sqlite3
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias, TypeVar

from google.protobuf.message import Message

from proxy.cache.failures import DamagedFileError
from proxy.cache.serving.connections import ReadPool
from proxy.cache.serving.index_queries import CachedIndexReader
from proxy.cache.serving.split_queries import DocumentBatch, SplitSearch, build_message, check_batch
from proxy.metastore import index_reads
from proxy.metastore.requests import reject_unknown_fields
from proxy.metastore.split_query import decode_query
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.routing.requirements import is_cacheable_list

# Every message has a fixed cost, but every open stream holds one in memory.
MESSAGE_BYTES: Final = 512 * 1024
# Lists with more messages are bulk transfers, which yield to other reads.
MAX_INLINE_MESSAGES: Final = 4
# A response that has started cannot be served elsewhere, so a list first checks its documents. For
# longer lists, reading everything twice is worthwhile only if the file is known to be damaged.
MAX_CHECKED_MESSAGES: Final = 16

T = TypeVar("T")
IndexRequest: TypeAlias = (
    pb.IndexMetadataRequest | pb.IndexesMetadataRequest | pb.ListIndexesMetadataRequest
)
CacheQuery: TypeAlias = IndexRequest | SplitSearch


def to_cache_query(request: Message) -> CacheQuery | None:
    """Translate a request to a cache query, or return None if only the database can serve it.

    Raises:
        JsonDeserializeError: The request contains a malformed split query.
        Unsupported: The request has an unknown field or filter.
    """
    reject_unknown_fields(request)
    if isinstance(request, IndexRequest):
        return request
    if not isinstance(request, pb.ListSplitsRequest):
        return None
    query = decode_query(request)
    if is_cacheable_list(request) and SplitSearch.supports(query):
        return SplitSearch(query)
    return None


class CacheReader:
    """The read side of one cache file. Must be created and used on the event loop.

    Attributes:
        indexes: Reads the cached index metadata.
        retired_sequence: The highest committed sequence number in `retired_splits`. The writer
            updates it after each commit.
    """

    def __init__(self, path: Path, on_damage: Callable[[DamagedFileError], None]) -> None:
        """Create a reader.

        Args:
            path: The SQLite file, which is opened on first use.
            on_damage: Called, from any thread, if a read finds the file damaged.
        """
        self.retired_sequence = 0
        self._pool = ReadPool(path, on_damage)
        self.indexes = CachedIndexReader(self._pool)
        # For each running list, the sequence number after which it needs the retired splits.
        self._pinned_sequences: dict[object, int] = {}

    @property
    def purgeable_sequence(self) -> int:
        """The sequence number up to which no running or future list needs retired splits."""
        return min(self._pinned_sequences.values(), default=self.retired_sequence)

    def read(self, query: CacheQuery, max_message_size: int) -> AsyncGenerator[bytes, None]:
        """Yield the serialized response messages for a query, all from one snapshot.

        Raises:
            Unavailable: The cache cannot be read.
            MetastoreError: Any other error is the one that the database would return.
        """
        if isinstance(query, SplitSearch):
            return self._list_splits(query, max_message_size)
        return self._read_indexes(query)

    async def check_structure(self) -> None:
        """Check all pages, and that every SQLite index agrees with its table. Reads the whole file.

        Raises:
            Unavailable: The cache cannot be read. If it is damaged, `on_damage` is called too.
        """
        # Older versions of SQLite cannot interrupt this check, so it must not start on the loop.
        await self._pool.run_in_thread(_check_structure)

    async def close(self) -> None:
        """Close all connections. Running lists fail with `Unavailable`."""
        self._pool.close()

    async def _read_indexes(self, request: IndexRequest) -> AsyncGenerator[bytes, None]:
        response = await index_reads.HANDLERS[type(request)](self.indexes, request)
        yield response.SerializeToString()

    async def _list_splits(
        self, search: SplitSearch, max_message_size: int
    ) -> AsyncGenerator[bytes, None]:
        # Halving the limit leaves ample room for separators and framing.
        batch_bytes = min(MESSAGE_BYTES, max_message_size // 2)
        if self._pool.has_found_damage:
            async with aclosing(self._read_batches(search, batch_bytes, check_batch)) as checks:
                async for _ in checks:
                    pass
        async with aclosing(self._read_batches(search, batch_bytes, build_message)) as messages:
            async for message in messages:
                yield message

    async def _read_batches(
        self,
        search: SplitSearch,
        batch_bytes: int,
        read: Callable[[DocumentBatch, sqlite3.Connection], T],
    ) -> AsyncGenerator[T, None]:
        """Apply `read` to each batch of a list, and keep its documents from being purged."""
        pin = object()
        self._pinned_sequences[pin] = self.retired_sequence
        try:
            page = await self._pool.run(partial(search.find_page, None, batch_bytes))
            is_short = page.next_cursor is None and len(page.batches) <= MAX_INLINE_MESSAGES
            run = self._pool.run if is_short else self._pool.run_bulk
            if len(page.batches) <= MAX_CHECKED_MESSAGES:
                for batch in page.batches[1:]:
                    await run(partial(check_batch, batch))
            while True:
                for batch in page.batches:
                    yield await run(partial(read, batch))
                if (cursor := page.next_cursor) is None:
                    return
                self._pinned_sequences[pin] = cursor.after_sequence
                page = await self._pool.run_in_thread(
                    partial(search.find_page, cursor, batch_bytes)
                )
        finally:
            del self._pinned_sequences[pin]


def _check_structure(connection: sqlite3.Connection) -> None:
    [(result,)] = connection.execute("PRAGMA integrity_check(1)").fetchall()
    if result != "ok":
        raise DamagedFileError(" ".join(result.split()))
