"""The ListSplits and ListStaleSplits RPCs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing
from functools import partial
from itertools import starmap
from typing import Final, TypeAlias

import msgspec

from proxy import errors
from proxy.metastore import split_sql
from proxy.metastore.batches import BATCH_ROWS, DocumentQuery, fetch_all, fetch_batches
from proxy.metastore.requests import required_index_uid
from proxy.metastore.split_query import UNBOUNDED, ListSplitsQuery, decode_query
from proxy.metastore.split_rows import SPLIT_SCALAR_COLUMNS, SplitRow, render_split
from proxy.metastore.statements import BIGINT_MAX, statement
from proxy.metastore.tag_filter import TagGroup, TagMatcher, normalize
from proxy.metastore.translation import translate
from proxy.postgres import QueryRunner
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.telemetry.calls import current_call

DEFAULT_MAX_MESSAGE_SIZE: Final = 20 * 1024 * 1024
# Quickwit's error message for a corrupt row.
INVALID_SPLIT: Final = "failed to convert `PgSplit` to `Split`"

# Quickwit sends 100 splits per message, but clients do not rely on that. After the first batch we
# send more, to reduce the per-message overhead. Even larger messages are slower, because the client
# then allocates each one directly from the operating system.
_INITIAL_SPLITS_PER_MESSAGE: Final = 100
_SPLITS_PER_MESSAGE: Final = 200

# PostgreSQL evaluates every group of a tag filter for every split. Filters with more groups than
# this are evaluated by the node instead.
_MAX_SQL_TAG_GROUPS: Final = 64

# The limits of `_list_small_indexes`. Their product is the size of one batch.
SMALL_INDEX_SPLITS: Final = 200
SMALL_DOCUMENT_BYTES: Final = 20_000

# The protobuf tag of `splits_serialized_json`: field 1, length-delimited.
_SPLITS_FIELD_TAG: Final = b"\x0a"

_SplitBatches: TypeAlias = AsyncGenerator[list[SplitRow], None]


async def list_splits(
    database: QueryRunner,
    request: pb.ListSplitsRequest,
    *,
    max_message_size: int = DEFAULT_MAX_MESSAGE_SIZE,
) -> AsyncGenerator[bytes, None]:
    """Stream the splits that match a query, all from one snapshot.

    Yields:
        Serialized `ListSplitsResponse` messages. An empty result yields none.

    Raises:
        JsonDeserializeError: The query is malformed. Raised before the first message.
        Unsupported: The query has an unknown filter. Raised before the first message.
        Internal: A stored split is corrupt.
    """
    splits_per_message = _INITIAL_SPLITS_PER_MESSAGE
    batches = await translate(
        partial(_plan, database, request), request_bytes=len(request.query_json)
    )
    async with aclosing(batches):
        async for rows in batches:
            if (call := current_call.get()) is not None:
                call.buffered_bytes = sum(len(row.split_metadata_json) for row in rows)
            for message in _encode_messages(rows, splits_per_message, max_message_size):
                yield message
            splits_per_message = _SPLITS_PER_MESSAGE


async def list_stale_splits(
    database: QueryRunner, request: pb.ListStaleSplitsRequest, *, max_message_size: int
) -> pb.ListSplitsResponse:
    """List up to `num_splits` published, mature splits below a delete opstamp, stalest first.

    An unknown index produces an empty list.
    """
    query = DocumentQuery(
        sql=statement("splits/list_stale"),
        parameters=[
            required_index_uid(request),
            min(request.delete_opstamp, BIGINT_MAX),
            min(request.num_splits, BIGINT_MAX),
        ],
        columns=SPLIT_SCALAR_COLUMNS,
        document="split_metadata_json",
    )
    rows = await fetch_all(database, query, max_message_size)
    splits = ",".join(render_split(SplitRow(*row)) for row in rows)
    return pb.ListSplitsResponse(splits_serialized_json=f"[{splits}]")


def encode_response(splits: bytes) -> bytes:
    """Serialize a `ListSplitsResponse` from comma-separated JSON objects.

    The message is framed by hand because the protobuf library would copy the text three times.
    """
    length = len(splits) + len(b"[]")
    varint = bytearray()
    while length > 0x7F:
        varint.append(length & 0x7F | 0x80)
        length >>= 7
    varint.append(length)
    return b"".join((_SPLITS_FIELD_TAG, varint, b"[", splits, b"]"))


def _plan(database: QueryRunner, request: pb.ListSplitsRequest) -> _SplitBatches:
    """Decode a request, and return a generator of its splits that has not started yet."""
    query = decode_query(request)
    if query.tags is None:
        return _filter_in_database(database, query, None)
    tags = normalize(query.tags)
    # The syntax tree can be large, and would otherwise live as long as the stream.
    query.tags = None
    if tags.count_groups() <= _MAX_SQL_TAG_GROUPS:
        return _filter_in_database(database, query, tags)
    return _filter_on_node(database, query, TagMatcher(tags))


async def _filter_in_database(
    database: QueryRunner, query: ListSplitsQuery, tags: TagGroup | None
) -> _SplitBatches:
    """Evaluate the whole query in PostgreSQL."""
    order_by = split_sql.order_by(query)
    has_time_range = query.time_range != UNBOUNDED
    has_id_filter = bool(query.included_split_ids or query.excluded_split_ids)
    if has_time_range and not has_id_filter and not order_by and query.limit is None:
        splits = await _list_small_indexes(database, query, tags)
        if splits is not None:
            yield splits
            return

    where = split_sql.all_filters(query, tags)
    pagination = split_sql.pagination(query, where)
    has_small_limit = query.limit is not None and query.limit <= BATCH_ROWS
    select = DocumentQuery(
        sql=statement(
            "splits/list", conditions=where.to_sql(), order_by=order_by, pagination=pagination
        ),
        parameters=where.parameters,
        columns=SPLIT_SCALAR_COLUMNS,
        document="split_metadata_json",
        # A generic plan reads all of an index's splits even for a narrow time range, and searches
        # ID lists linearly instead of hashing them.
        custom_plan=has_time_range or has_id_filter,
        # Avoid sorting a long list twice.
        expect_single_batch=has_small_limit or not order_by,
    )
    async with aclosing(fetch_batches(database, select)) as batches:
        async for rows in batches:
            yield list(starmap(SplitRow, rows))


async def _list_small_indexes(
    database: QueryRunner, query: ListSplitsQuery, tags: TagGroup | None
) -> list[SplitRow] | None:
    """Evaluate an unordered query by reading every split of its indexes.

    For small indexes, this costs PostgreSQL much less than planning a query for the time range.

    Returns:
        The matching splits, or None if the indexes are too large.
    """
    if query.index_uids is None:
        return None
    where = split_sql.all_filters(query, tags)
    sql = statement(
        "splits/list_small",
        columns=SPLIT_SCALAR_COLUMNS,
        conditions=where.to_sql(),
        index_condition=where.any_of("index_uid", query.index_uids),
        max_document_bytes=str(SMALL_DOCUMENT_BYTES),
        limit=where.bind(SMALL_INDEX_SPLITS + 1),
    )
    rows = await database.fetch(sql, *where.parameters)
    if len(rows) > SMALL_INDEX_SPLITS or any(row["is_oversized"] for row in rows):
        return None
    matches = [row for row in rows if row["split_metadata_json"] is not None]
    return [SplitRow(*columns) for *columns, _is_oversized in matches]


async def _filter_on_node(
    database: QueryRunner, query: ListSplitsQuery, matcher: TagMatcher
) -> _SplitBatches:
    """Fetch the splits that match the other filters, then apply the tag filter and pagination."""
    where = split_sql.column_filters(query)
    select = DocumentQuery(
        sql=statement(
            "splits/list_with_tags", conditions=where.to_sql(), order_by=split_sql.order_by(query)
        ),
        parameters=where.parameters,
        columns=SPLIT_SCALAR_COLUMNS,
        document="tags_and_metadata",
        expect_single_batch=False,
    )
    to_skip = query.offset or 0
    remaining = BIGINT_MAX if query.limit is None else query.limit
    async with aclosing(fetch_batches(database, select)) as batches:
        async for rows in batches:
            matches = []
            for row in starmap(SplitRow, rows):
                tags_json, _, row.split_metadata_json = row.split_metadata_json.partition("\n")
                if matcher.matches(msgspec.json.decode(tags_json)):
                    matches.append(row)
                # A single evaluation can touch the entire filter, so let other requests run.
                await asyncio.sleep(0)
            page = matches[to_skip : to_skip + remaining]
            to_skip = max(0, to_skip - len(matches))
            remaining -= len(page)
            yield page
            if remaining == 0:
                return


def _encode_messages(
    rows: Sequence[SplitRow], splits_per_message: int, max_message_size: int
) -> Iterator[bytes]:
    """Yield serialized responses, halving any that would exceed `max_message_size`."""
    for start in range(0, len(rows), splits_per_message):
        chunk = rows[start : start + splits_per_message]
        try:
            message = encode_response(",".join(map(render_split, chunk)).encode())
        except errors.JsonDeserializeError as error:
            raise errors.Internal(INVALID_SPLIT, str(error)) from error
        if len(message) > max_message_size and len(chunk) > 1:
            yield from _encode_messages(chunk, (len(chunk) + 1) // 2, max_message_size)
        else:
            yield message
