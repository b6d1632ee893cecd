"""The RPCs that read index metadata, shared by the database and the cache."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

import asyncpg
import zstandard
from google.protobuf.message import Message

from proxy import errors, ids
from proxy.ids import index_id_of
from proxy.metastore.batches import DocumentQuery, fetch_batches
from proxy.metastore.index_metadata import render_index_metadata
from proxy.metastore.index_patterns import IndexPatterns
from proxy.metastore.pattern_matching import simplify
from proxy.metastore.requests import required_index_uid
from proxy.metastore.source_secrets import redact_source_secrets
from proxy.metastore.statements import statement
from proxy.postgres import QueryRunner
from proxy.proto.quickwit import metastore_pb2 as pb

_ZSTD_LEVEL: Final = 3
# Creating a compressor costs more than compressing a short list. Used on the event loop only.
_SHARED_COMPRESSOR: Final = zstandard.ZstdCompressor(level=_ZSTD_LEVEL)
_MAX_UNCOMPRESSED_BYTES: Final = 256 * 1024


class RenderedIndex(NamedTuple):
    """An index with its metadata document, ready to be sent."""

    index_uid: str
    index_id: str
    metadata_json: bytes


IndexBatch: TypeAlias = Sequence[RenderedIndex]
IndexBatches: TypeAlias = AsyncGenerator[IndexBatch, None]


class IndexReader(Protocol):
    """A source of index metadata.

    Lists are unordered, free of duplicates and read from one snapshot. Batches are compressed on
    the event loop, so they should not exceed a few megabytes. Every method raises
    `JsonDeserializeError` if a matching document is corrupt.
    """

    async def get_by_id(self, index_id: str) -> RenderedIndex | None:
        """Look up an index by ID."""

    async def get_by_uid(self, index_uid: str) -> RenderedIndex | None:
        """Look up an index by UID."""

    def get_many(self, index_ids: Sequence[str], index_uids: Sequence[str]) -> IndexBatches:
        """Yield the indexes that have any of these IDs or UIDs."""

    def list_matching(self, patterns: IndexPatterns) -> IndexBatches:
        """Yield the indexes whose IDs match the patterns."""


IndexOperation: TypeAlias = Callable[[IndexReader], IndexBatches]


class DatabaseIndexReader:
    """An `IndexReader` that queries PostgreSQL."""

    def __init__(self, database: QueryRunner, *, redact_secrets: bool = False) -> None:
        self._database = database
        self._redact_secrets = redact_secrets

    async def get_by_id(self, index_id: str) -> RenderedIndex | None:
        """Look up an index by ID."""
        return await self._get("index_id = $1", index_id)

    async def get_by_uid(self, index_uid: str) -> RenderedIndex | None:
        """Look up an index by UID."""
        return await self._get("index_uid = $1", index_uid)

    def get_many(self, index_ids: Sequence[str], index_uids: Sequence[str]) -> IndexBatches:
        """Yield the indexes that have any of these IDs or UIDs."""
        conditions = "index_id = ANY($1::text[]) OR index_uid = ANY($2::text[])"
        return self._list(conditions, [index_ids, index_uids])

    async def list_matching(self, patterns: IndexPatterns) -> IndexBatches:
        """Yield the indexes whose IDs match the patterns."""
        patterns = await simplify(patterns, self.list_ids)
        where = patterns.to_where_clause()
        batches = self._list(
            where.to_sql(),
            where.parameters,
            patterns.admits,
            custom_plan=patterns.needs_custom_plan,
        )
        async with aclosing(batches):
            async for batch in batches:
                yield batch

    async def list_ids(self, patterns: IndexPatterns) -> str:
        """Return the IDs that match cheap patterns, one per line."""
        where = patterns.to_where_clause()
        sql = statement("indexes/list_ids", conditions=where.to_sql())
        (row,) = await self._database.fetch(sql, *where.parameters, custom_plan=True)
        return str(row["index_ids"])

    async def _get(self, conditions: str, key: str) -> RenderedIndex | None:
        row = await self._database.fetchrow(statement("indexes/list", conditions=conditions), key)
        return None if row is None else self._render(row)

    async def _list(
        self,
        conditions: str,
        parameters: Sequence[object],
        admits: Callable[[str], bool] | None = None,
        *,
        custom_plan: bool = False,
    ) -> IndexBatches:
        query = DocumentQuery(
            sql=statement("indexes/list", conditions=conditions),
            parameters=parameters,
            columns="index_uid, index_id, create_timestamp",
            document="index_metadata_json",
            custom_plan=custom_plan,
        )
        async with aclosing(fetch_batches(self._database, query)) as batches:
            async for rows in batches:
                yield [self._render(row) for row in rows if not admits or admits(row["index_id"])]

    def _render(self, row: asyncpg.Record) -> RenderedIndex:
        index_uid, index_id, create_timestamp, stored_json = row
        metadata_json = render_index_metadata(stored_json, create_timestamp)
        if self._redact_secrets:
            metadata_json = redact_source_secrets(metadata_json)
        return RenderedIndex(index_uid, index_id, metadata_json)


async def index_metadata(
    reader: IndexReader, request: pb.IndexMetadataRequest
) -> pb.IndexMetadataResponse:
    """Return the metadata of one index. The UID takes precedence over the ID.

    Raises:
        NotFound: The index does not exist.
        Internal: The request has neither an ID nor a UID.
    """
    if request.HasField("index_uid"):
        key = required_index_uid(request)
        index = await reader.get_by_uid(key)
    elif request.HasField("index_id"):
        key = request.index_id
        index = await reader.get_by_id(key)
    else:
        raise errors.Internal("invalid request: neither `index_id` nor `index_uid` is set")
    if index is None:
        raise errors.NotFound(errors.index(index_id_of(key)))
    return pb.IndexMetadataResponse(index_metadata_serialized_json=index.metadata_json.decode())


async def indexes_metadata(
    reader: IndexReader, request: pb.IndexesMetadataRequest
) -> pb.IndexesMetadataResponse:
    """Return the metadata of several indexes, and a failure for each one that is missing.

    Unlike in IndexMetadata, the ID takes precedence over the UID. Each index is returned once.
    """
    response = pb.IndexesMetadataResponse()
    if not request.subrequests:
        return response
    index_ids = []
    index_uids = []
    for subrequest in request.subrequests:
        # A malformed UID is an error even if the ID makes it redundant.
        index_uid = required_index_uid(subrequest) if subrequest.HasField("index_uid") else None
        if subrequest.HasField("index_id"):
            index_ids.append(subrequest.index_id)
        elif index_uid is not None:
            index_uids.append(index_uid)
        else:
            response.failures.add(reason=pb.INDEX_METADATA_FAILURE_REASON_INTERNAL)

    array = _CompressedArray()
    existing_keys: set[str] = set()
    async with aclosing(reader.get_many(index_ids, index_uids)) as batches:
        async for batch in batches:
            await array.extend(batch)
            existing_keys.update(index.index_id for index in batch)
            existing_keys.update(index.index_uid for index in batch)
    response.indexes_metadata_json_zstd = array.finish()

    not_found = pb.INDEX_METADATA_FAILURE_REASON_NOT_FOUND
    for index_id in index_ids:
        if index_id not in existing_keys:
            response.failures.add(index_id=index_id, reason=not_found)
    for index_uid in index_uids:
        if index_uid not in existing_keys:
            response.failures.add(index_uid=ids.index_uid_message(index_uid), reason=not_found)
    return response


async def list_indexes_metadata(
    reader: IndexReader, request: pb.ListIndexesMetadataRequest
) -> pb.ListIndexesMetadataResponse:
    """Return the metadata of all indexes that match the request's patterns.

    Raises:
        Internal: The patterns are invalid.
        InvalidArgument: They take too long to match.
    """
    patterns = IndexPatterns.parse(request.index_id_patterns, "list_indexes_metadata")
    array = _CompressedArray()
    async with aclosing(reader.list_matching(patterns)) as batches:
        async for batch in batches:
            await array.extend(batch)
    return pb.ListIndexesMetadataResponse(indexes_metadata_json_zstd=array.finish())


class _CompressedArray:
    """Builds a JSON array of index metadata as a single zstd frame.

    Short arrays are compressed in one step at the end, and long ones incrementally.
    """

    def __init__(self) -> None:
        self._pending = bytearray(b"[")
        self._separator = b""
        self._stream: zstandard.ZstdCompressionObj | None = None
        self._compressed: list[bytes] = []

    async def extend(self, indexes: Sequence[RenderedIndex]) -> None:
        """Append the metadata of `indexes`, yielding to the event loop periodically."""
        for index in indexes:
            self._pending += self._separator
            self._pending += index.metadata_json
            self._separator = b","
            if len(self._pending) > _MAX_UNCOMPRESSED_BYTES:
                if self._stream is None:
                    self._stream = zstandard.ZstdCompressor(level=_ZSTD_LEVEL).compressobj()
                self._compressed.append(self._stream.compress(self._pending))
                self._pending.clear()
                await asyncio.sleep(0)

    def finish(self) -> bytes:
        """Close the array and return the frame."""
        self._pending += b"]"
        if self._stream is None:
            return _SHARED_COMPRESSOR.compress(self._pending)
        self._compressed.append(self._stream.compress(self._pending))
        self._compressed.append(self._stream.flush())
        return b"".join(self._compressed)


HANDLERS: Final[dict[type[Message], Callable[[IndexReader, Any], Awaitable[Message]]]] = {
    pb.IndexMetadataRequest: index_metadata,
    pb.IndexesMetadataRequest: indexes_metadata,
    pb.ListIndexesMetadataRequest: list_indexes_metadata,
}
