"""Lists of splits: stored documents with the columns that win over them, never parsed.

Facts: the columns state, index UID, delete opstamp and all timestamps win over the stored document.
Messages hold 100 splits each. Here those after the first 2,000 splits hold 200: no client counts
them, and each costs time, whatever is in it. Still larger ones are slower: for each of them a
client gets memory from the system and gives it back.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing
from struct import Struct
from typing import Any, Final

import asyncpg

from proxy import errors
from proxy.metastore import documents
from proxy.metastore.requests import required_index_uid
from proxy.metastore.split_query import ANY, FEW, I64_MAX, decode_query
from proxy.metastore.splits import SplitMetadata, with_new_names
from proxy.postgres.pool import Database
from proxy.postgres.queries import read_query
from proxy.proto.quickwit import metastore_pb2 as pb

# Splits in a message, first and later.
CHUNK_SPLITS: Final = 100
LARGE_CHUNK_SPLITS: Final = 200
# How many splits are read from the database at once; what a node holds of a list is twice that.
BATCH_ROWS: Final = 2000
DEFAULT_MAX_MESSAGE_SIZE: Final = 20 * 1024 * 1024
INVALID_SPLIT: Final = "failed to convert `PgSplit` to `Split`"

# Three timestamps in PostgreSQL's binary form: microseconds since 2000; the smallest is -infinity.
_TIMES: Final = Struct(">qqq")
_YEAR_2000: Final = 946_684_800
_NEVER: Final = -(2**63)

# How documents begin that were staged here: `splits.SplitMetadata` puts these keys first.
_STAGED_HERE: Final = re.compile(
    r'\{"index_uid":"[^"]*+","create_timestamp":[0-9]++,"delete_opstamp":[0-9]++'
)
_STATES: Final = {
    "Staged": "Staged",
    "Published": "Published",
    "MarkedForDeletion": "MarkedForDeletion",
    # Names of old versions.
    "New": "Staged",
    "ScheduledForDeletion": "MarkedForDeletion",
}


async def list_splits(
    db: Database,
    request: pb.ListSplitsRequest,
    *,
    max_message_size: int = DEFAULT_MAX_MESSAGE_SIZE,
) -> AsyncGenerator[bytes, None]:
    """Yield serialized messages with the splits that match a query, from one snapshot.

    No message at all when there are none. A message holds fewer splits where it would exceed
    `max_message_size` bytes. `JsonDeserializeError` for the query comes before the first message; a
    row that is no split ends the stream with `Internal`.
    """
    size = CHUNK_SPLITS
    async with aclosing(_read_splits(db, request)) as batches:
        async for rows in batches:
            for message in encode_messages(rows, _join, size, max_message_size):
                yield message
            size = LARGE_CHUNK_SPLITS


async def list_stale_splits(
    db: Database, request: pb.ListStaleSplitsRequest
) -> pb.ListSplitsResponse:
    """List up to `num_splits` published, mature splits below a delete opstamp, stalest first.

    One message, `[]` when there are none or the index is unknown.
    """
    index_uid = required_index_uid(request)
    rows = await db.fetch(
        read_query(__package__, "splits/list") + read_query(__package__, "splits/list_stale"),
        index_uid,
        min(request.delete_opstamp, I64_MAX),
        min(request.num_splits, I64_MAX),
    )
    return pb.ListSplitsResponse(splits_serialized_json=f"[{','.join(map(render_split, rows))}]")


async def _read_splits(
    db: Database, request: pb.ListSplitsRequest
) -> AsyncGenerator[list[asyncpg.Record], None]:
    """Yield the rows of a list, all of one snapshot."""
    query = decode_query(request)
    sql, values = query.to_sql()
    # By one plan for all values PostgreSQL would read all splits of an index for those of an hour.
    has_range = query.time_range != ANY
    if query.limit is not None and query.limit <= BATCH_ROWS:
        yield await db.fetch(sql, *values, custom_plan=has_range)
        return
    if query.sort_by == "None" and query.offset is None:
        if has_range and query.limit is None:
            # To plan a statement takes longer than to read all splits of small indexes.
            few, few_values = query.to_sql_of_few()
            rows = await db.fetch(few, *few_values)
            if len(rows) <= FEW:
                yield [row for (row,) in rows if row is not None]
                return
        # Most lists are short and take one round trip. The first rows of a long one are read twice.
        first = sql
        if has_range or query.limit is not None:
            first = read_query(__package__, "splits/first").replace(":query", sql)
        # As a value, for which PostgreSQL soon takes a plan that does not depend on it.
        first += f"LIMIT ${len(values) + 1}::bigint"
        rows = await db.fetch(first, *values, BATCH_ROWS + 1, custom_plan=has_range)
        if len(rows) <= BATCH_ROWS:
            yield rows
            return
    stream = db.stream(sql, *values, batch_rows=BATCH_ROWS)
    async with aclosing(read_ahead(stream)) as batches:
        async for rows in batches:
            yield rows


async def read_ahead(
    batches: AsyncGenerator[list[asyncpg.Record], None],
) -> AsyncGenerator[list[asyncpg.Record], None]:
    """Yield batches of rows while the database makes the next one."""
    following = asyncio.ensure_future(anext(batches, None))
    try:
        while (rows := await following) is not None:
            following = asyncio.ensure_future(anext(batches, None))
            # Let it ask the database before the rows at hand are rendered.
            await asyncio.sleep(0)
            yield rows
    finally:
        following.cancel()
        await asyncio.gather(following, return_exceptions=True)
        await batches.aclose()


def encode_messages(
    rows: Sequence[Any], join: Callable[[Sequence[Any]], bytes], size: int, max_message_size: int
) -> Iterator[bytes]:
    """Yield serialized `ListSplitsResponse`s of `size` splits, or fewer where those are too large.

    `join` returns the JSON of the splits of some rows, with commas between them.
    """
    for start in range(0, len(rows), size):
        part = rows[start : start + size]
        splits = join(part)
        # Field 1 and its length as a varint. The protobuf library would copy the text three times.
        head, length = bytearray(b"\n"), len(splits) + 2
        while length > 0x7F:
            head.append(length & 0x7F | 0x80)
            length >>= 7
        message = b"".join((head, b"%c[" % length, splits, b"]"))
        if len(message) > max_message_size and len(part) > 1:
            yield from encode_messages(part, join, (len(part) + 1) // 2, max_message_size)
        else:
            yield message


def _join(rows: Sequence[Any]) -> bytes:
    try:
        return ",".join(map(render_split, rows)).encode()
    except errors.JsonDeserializeError as error:
        raise errors.Internal(INVALID_SPLIT, str(error)) from error


def render_split(row: Iterable[Any]) -> str:
    """Return the JSON text of a `Split` from a row of `splits/list`.

    `JsonDeserializeError` for an unknown state or a document that is not that of a split.
    """
    stored_state, times, index_uid, opstamp, text = row
    state = _STATES.get(stored_state)
    if state is None:
        raise errors.JsonDeserializeError("SplitState", f"unknown split state `{stored_state}`")
    updated, created, published = _TIMES.unpack(times)
    created = created // 1_000_000 + _YEAR_2000
    start = (
        f'{{"split_state":"{state}",'
        f'"update_timestamp":{updated // 1_000_000 + _YEAR_2000},"publish_timestamp":'
        f"{'null' if published == _NEVER else published // 1_000_000 + _YEAR_2000},"
    )
    if keys := _STAGED_HERE.match(text):
        return (
            f'{start}"index_uid":"{index_uid}","create_timestamp":{created},'
            f'"delete_opstamp":{opstamp}{text[keys.end() :]}'
        )
    try:
        # Quotes inside of a string are escaped, so these are keys; unknown keys come after them.
        uid = text.index('"index_uid":"') + 13
        # Fails for a quote in the UID, and for white space after it.
        after_uid = text.index('","', uid, text.index('"', uid) + 3)
        time = text.index('"create_timestamp":', after_uid) + 19
        after_time = text.index(",", time)
        stamp = text.index('"delete_opstamp":', after_time) + 17
        after_stamp = text.index(",", stamp)
    except ValueError:
        return start + _replace_keys(text, index_uid, created, opstamp)
    return (
        f"{start}{text[1:uid]}{index_uid}{text[after_uid:time]}{created}"
        f"{text[after_time:stamp]}{opstamp}{text[after_stamp:]}"
    )


def _replace_keys(text: str, index_uid: str, create_timestamp: int, delete_opstamp: int) -> str:
    """Return the members of a document with white space, another order or keys of old versions."""
    document: dict[str, Any] = with_new_names(
        documents.decode(text, documents.Fields, "SplitMetadata")
    )
    document["index_uid"] = index_uid
    document["create_timestamp"] = create_timestamp
    document["delete_opstamp"] = delete_opstamp
    changed = documents.encode(document)
    documents.decode(changed, SplitMetadata, "SplitMetadata")
    return changed[1:]
