"""The questions of searchers, answered from a store as the metastore answers them from SQL."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import Any, Final

import msgspec

from proxy import errors
from proxy.cache.store import Store
from proxy.metastore import documents
from proxy.metastore.index_patterns import IndexPatterns
from proxy.metastore.index_reads import Row
from proxy.metastore.list_splits import BATCH_ROWS, INVALID_SPLIT, encode_messages
from proxy.metastore.split_query import ANY, Conditions, Limit, ListSplitsQuery, decode_query
from proxy.postgres.queries import read_query
from proxy.proto.quickwit import metastore_pb2 as pb

# Splits in a message. Searchers do not count them, and each message costs time.
CHUNK_SPLITS: Final = 400
# What searchers ask for, but for the index, the time range and the tags.
_SEARCH: Final = ListSplitsQuery(
    split_states=["Published"],
    time_range=ANY,
    delete_opstamp=ANY,
    update_timestamp=ANY,
    create_timestamp=ANY,
    mature="Unbounded",
    sort_by="None",
)


def decode_search(request: pb.ListSplitsRequest) -> ListSplitsQuery | None:
    """Return the query of a request; None unless searchers ask so. Errors as of `decode_query`."""
    query = decode_query(request)
    search = msgspec.structs.replace(query, index_uids=None, time_range=ANY, tags=None)
    # SQLite's JSON ends a text at this character; the database refuses it.
    has_nul = "\\u0000" in request.query_json
    return query if query.index_uids is not None and search == _SEARCH and not has_nul else None


async def list_splits(
    store: Store, query: ListSplitsQuery, max_message_size: int
) -> AsyncGenerator[bytes, None]:
    """Yield the messages with the splits that a search asks for, from one snapshot."""
    where = _Conditions()
    where.bind(documents.encode(query.index_uids))
    where.add_range(query.time_range, "range_end > $", "range_start < $")
    if isinstance(query.time_range.end, Limit):
        where.add("range_end <= $ + searched.reach", query.time_range.end.value)
    if query.tags is not None:
        where.texts.append(where.tag_condition(query.tags))
    wanted = " AND ".join(where.texts) or "TRUE"
    sql = read_query(__package__, "find_splits").replace(":wanted", wanted)
    async with aclosing(store.read(sql, where.values, batch_rows=BATCH_ROWS)) as batches:
        async for rows in batches:
            for message in encode_messages(rows, _join, CHUNK_SPLITS, max_message_size):
                yield message


def _join(rows: Sequence[Any]) -> bytes:
    try:
        return b",".join([row[0] for row in rows])
    except TypeError:
        problem = next(split for (split,) in rows if isinstance(split, str))
        raise errors.Internal(INVALID_SPLIT, problem) from None


class _Conditions(Conditions):
    """Conditions in SQLite's SQL."""

    def bind(self, value: object) -> str:
        """Return the placeholder of a value."""
        return super().bind(value).replace("$", "?")

    def has_tags(self, tags: list[str], *, all_of: bool) -> str:
        """Return the condition that a split has all of some tags, or any of them."""
        # A list, unlike a chain of operators, may be of any length.
        found = ", ".join("instr(tags, " + self.bind(f"\0{tag}\0") + ") > 0" for tag in tags)
        return f"0 NOT IN ({found})" if all_of else f"1 IN ({found})"


class CopiedIndexRows:
    """The rows of the indexes in a store: see `proxy.metastore.index_reads.IndexRows`."""

    def __init__(self, store: Store) -> None:
        self._store = store

    async def named(self, column: str, name: str) -> Row | None:
        """Return the row with this `index_id` or `index_uid`."""
        rows = await self._fetch(f"SELECT * FROM indexes WHERE {column} = ?", name)  # noqa: S608
        return rows[0] if rows else None

    async def all_named(self, index_ids: Sequence[str], index_uids: Sequence[str]) -> Sequence[Row]:
        """Return the rows with any of these IDs or UIDs."""
        return await self._fetch(
            "SELECT * FROM indexes WHERE index_id IN (SELECT value FROM json_each(?))"
            " OR index_uid IN (SELECT value FROM json_each(?))",
            documents.encode([name for name in index_ids if "\0" not in name]),
            documents.encode([name for name in index_uids if "\0" not in name]),
        )

    async def _fetch(self, sql: str, *values: str) -> list[Row]:
        batches = self._store.read(sql, values, batch_rows=BATCH_ROWS)
        return [row async for rows in batches for row in rows]

    def matching(self, patterns: IndexPatterns) -> AsyncGenerator[Sequence[Row], None]:
        """Yield the rows that match the patterns, all of one snapshot."""
        exact = [pattern for pattern in patterns.wanted if "*" not in pattern]
        globs = [_glob(pattern) for pattern in patterns.wanted if "*" in pattern]
        unwanted = [_glob(pattern) for pattern in patterns.unwanted]
        values = [*map(documents.encode, (exact, globs, unwanted))]
        return self._store.read(read_query(__package__, "find_indexes"), values, batch_rows=1000)


def _glob(pattern: str) -> str:
    return pattern.replace("_", "?") if "*" in pattern else pattern
