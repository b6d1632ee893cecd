"""The questions of searchers, answered from a store as the metastore answers them from SQL."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import Any, Final

import msgspec

from proxy import errors
from proxy.cache.store import Store
from proxy.metastore import documents, index_reads
from proxy.metastore.batches import BATCH_ROWS
from proxy.metastore.index_metadata import render_index_metadata
from proxy.metastore.index_patterns import IndexPatterns
from proxy.metastore.index_reads import IndexBatches, RenderedIndex
from proxy.metastore.list_splits import INVALID_SPLIT, encode_response
from proxy.metastore.split_query import UNBOUNDED, ListSplitsQuery, decode_query
from proxy.metastore.statements import WhereClause
from proxy.metastore.tag_filter import TagGroup, TagMatcher, normalize
from proxy.postgres.queries import read_query
from proxy.proto.quickwit import metastore_pb2 as pb

# Splits in a message. Searchers do not count them, and each message costs time.
CHUNK_SPLITS: Final = 400
# What searchers ask for, but for the index, the time range and the tags.
_SEARCH: Final = ListSplitsQuery(
    split_states=["Published"],
    time_range=UNBOUNDED,
    delete_opstamp=UNBOUNDED,
    update_timestamp=UNBOUNDED,
    create_timestamp=UNBOUNDED,
    mature="Unbounded",
    sort_by="None",
)


def decode_search(request: pb.ListSplitsRequest) -> ListSplitsQuery | None:
    """Return the query of a request; None unless searchers ask so. Errors as of `decode_query`."""
    query = decode_query(request)
    search = msgspec.structs.replace(query, index_uids=None, time_range=UNBOUNDED, tags=None)
    # SQLite's JSON ends a text at this character; the database refuses it.
    has_nul = "\\u0000" in request.query_json
    return query if query.index_uids is not None and search == _SEARCH and not has_nul else None


async def list_splits(
    store: Store, query: ListSplitsQuery, max_message_size: int
) -> AsyncGenerator[bytes, None]:
    """Yield the messages with the splits that a search asks for, from one snapshot."""
    where = _Conditions()
    where.bind(documents.encode(query.index_uids))
    where.add("range_end >= {value}", query.time_range.lowest)
    where.add(
        "range_start <= {value} AND range_end <= {value} + searched.reach", query.time_range.highest
    )
    matcher = TagMatcher(TagGroup(True) if query.tags is None else normalize(query.tags))
    wanted = where.to_sql()
    sql = read_query(__package__, "find_splits").replace(":wanted", wanted)
    async with aclosing(store.read(sql, where.parameters, batch_rows=BATCH_ROWS)) as batches:
        async for rows in batches:
            matches = [row for row in rows if matcher.matches(row["tags"].split("\0")[1:-1])]
            while matches:
                count = CHUNK_SPLITS
                while (
                    len(message := encode_response(_join(matches[:count]))) > max_message_size
                    and count > 1
                ):
                    count //= 2
                yield message
                del matches[:count]


def _join(rows: Sequence[Any]) -> bytes:
    try:
        return b",".join([row[0] for row in rows])
    except TypeError:
        problem = next(split for split, _ in rows if isinstance(split, str))
        raise errors.Internal(INVALID_SPLIT, problem) from None


class _Conditions(WhereClause):
    """Conditions in SQLite's SQL."""

    def bind(self, value: object) -> str:
        """Return the placeholder of a value."""
        return super().bind(value).replace("$", "?")


READS: Final[dict[str, Any]] = {
    "IndexMetadata": index_reads.index_metadata,
    "IndexesMetadata": index_reads.indexes_metadata,
    "ListIndexesMetadata": index_reads.list_indexes_metadata,
}


class CopiedIndexRows:
    """The rows of the indexes in a store: see `proxy.metastore.index_reads.IndexRows`."""

    def __init__(self, store: Store) -> None:
        self._store = store

    async def get_by_id(self, index_id: str) -> RenderedIndex | None:
        rows = [batch[0] async for batch in self.get_many([index_id], [])]
        return rows[0] if rows else None

    async def get_by_uid(self, index_uid: str) -> RenderedIndex | None:
        rows = [batch[0] async for batch in self.get_many([], [index_uid])]
        return rows[0] if rows else None

    def get_many(self, index_ids: Sequence[str], index_uids: Sequence[str]) -> IndexBatches:
        return self._fetch(
            "SELECT * FROM indexes WHERE index_id IN (SELECT value FROM json_each(?))"
            " OR index_uid IN (SELECT value FROM json_each(?))",
            documents.encode([name for name in index_ids if "\0" not in name]),
            documents.encode([name for name in index_uids if "\0" not in name]),
        )

    async def _fetch(self, sql: str, *values: str) -> IndexBatches:
        async with aclosing(self._store.read(sql, values, batch_rows=BATCH_ROWS)) as batches:
            async for rows in batches:
                yield [
                    RenderedIndex(uid, index_id, render_index_metadata(text, created))
                    for uid, index_id, text, created, _ in rows
                ]

    def list_matching(self, patterns: IndexPatterns) -> IndexBatches:
        """Yield the rows that match the patterns, all of one snapshot."""
        exact = [pattern for pattern in patterns.included if "*" not in pattern]
        globs = [_glob(pattern) for pattern in patterns.included if "*" in pattern]
        unwanted = [_glob(pattern) for pattern in patterns.excluded]
        values = [*map(documents.encode, (exact, globs, unwanted))]
        return self._fetch(read_query(__package__, "find_indexes"), *values)


def _glob(pattern: str) -> str:
    return pattern.replace("_", "?") if "*" in pattern else pattern
