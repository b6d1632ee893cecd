"""Queries for cached splits.

A list is selected in pages, each from its own SQLite transaction, but shows the splits that existed
when it started. It skips those added since, which have higher document IDs. Before each page, it
recovers from `retired_splits` the ones that have been removed from the part it has not yet reached.

Each statement aggregates its result into a single row. Python's `sqlite3` module releases and
reacquires the GIL for every row, which costs more than reading the row.
"""

from __future__ import annotations

import math
import sqlite3
from bisect import bisect_right
from itertools import accumulate
from typing import Final, TypeAlias

import msgspec

from proxy import errors
from proxy.cache.columns import encode_tags
from proxy.cache.failures import DamagedFileError, check_document
from proxy.metastore import documents
from proxy.metastore.list_splits import INVALID_SPLIT, encode_response
from proxy.metastore.split_query import UNBOUNDED, ListSplitsQuery
from proxy.metastore.tag_filter import TagGroup, TagMatcher, normalize
from proxy.postgres import read_query

# Filters up to this size are evaluated by SQLite, with one substring search per tag. Larger ones
# call a `TagMatcher`, which costs more per split but does not depend on the size of the filter.
MAX_SQL_FILTER_OPERANDS: Final = 12

# The number of splits that a list examines at a time. Even the smallest documents fill 8 MiB. Those
# that a tag filter rejects count too, or one statement could read millions of them.
PAGE_ROWS: Final = 20_000

_FIND_SPLITS: Final = read_query(__package__, "find_splits")
_FIND_KEYS: Final = _FIND_SPLITS.format(
    columns="index_uid, splits.max_duration, range_end, range_start, document_id"
)
_FROM_START: Final = "range_end >= :start"
_FROM_CURSOR: Final = """
    (range_end, range_start, document_id) > (after_end, after_start, after_id)
    AND document_id <= :last_document_id"""
_FIND_RETIRED: Final = read_query(__package__, "find_retired_splits")
_COLLECT_MATCHES: Final = read_query(__package__, "collect_matches")
_LAST_SEQUENCE: Final = "SELECT coalesce(max(seq), 0) FROM sqlite_sequence WHERE name = ?"
_JOIN_DOCUMENTS: Final = read_query(__package__, "join_documents")
_COUNT_INTACT: Final = read_query(__package__, "count_intact_documents")
_FIND_ERROR: Final = "SELECT max(error) FROM json_each(?) JOIN documents ON document_id = value"
# A split's tags as JSON text. See `SearchColumns.tags`.
_TAGS: Final = """coalesce(splits.tags, (
    SELECT json_extract(CAST(document AS TEXT), '$.tags')
    FROM documents WHERE documents.document_id = splits.document_id
), '[]')"""

# What remains of a query that the cache can serve, without the filters that `SplitSearch` applies.
_ALL_PUBLISHED: Final = ListSplitsQuery(
    split_states=["Published"],
    time_range=UNBOUNDED,
    delete_opstamp=UNBOUNDED,
    update_timestamp=UNBOUNDED,
    create_timestamp=UNBOUNDED,
    mature="Unbounded",
    sort_by="None",
)

_I64_RANGE: Final = range(-(2**63), 2**63)
_decode_integers: Final = msgspec.json.Decoder(list[int]).decode

_Parameters: TypeAlias = dict[str, str | float | None]


class DocumentBatch(msgspec.Struct, frozen=True):
    """The documents of one response message.

    Attributes:
        ids_json: Their IDs as a JSON array, which is a fifth the size of a list.
        size_bytes: Their total size, without separators.
    """

    ids_json: str
    count: int
    size_bytes: int


class SplitCursor(msgspec.Struct, frozen=True):
    """Where a list continues. The field names are parameters of the statements.

    Attributes:
        after_uid: With the next four fields, the `splits_by_time` key of the last examined split.
        after_sequence: The last row of `retired_splits` that the list has accounted for.
        last_document_id: The highest document ID when the list started.
    """

    after_uid: str
    after_duration: float
    after_end: float
    after_start: float
    after_id: int
    after_sequence: int
    last_document_id: int


class SplitPage(msgspec.Struct, frozen=True):
    """Part of a list, which may be empty.

    Attributes:
        next_cursor: Selects the next page, or is None if this is the last one.
    """

    batches: list[DocumentBatch]
    next_cursor: SplitCursor | None


class SplitSearch:
    """A split query translated to SQLite. The query must be one that `supports` accepts.

    Raises:
        JsonDeserializeError: The tag filter is nested too deeply.
    """

    def __init__(self, query: ListSplitsQuery) -> None:
        index_uids = sorted(set(query.index_uids or ()))
        start = _to_bound(query.time_range.lowest, default=-math.inf)
        # This includes the position of the first page, which a cursor overrides.
        self._parameters: _Parameters = {
            "index_uids": documents.encode(index_uids),
            "start": start,
            "end": _to_bound(query.time_range.highest, default=math.inf),
            "after_uid": index_uids[0] if index_uids else None,
            "after_duration": 0,
            "after_end": start,
            "after_start": -math.inf,
            "after_id": 0,
        }
        self._matcher: TagMatcher | None = None
        self._tag_filter = "TRUE"
        if query.tags is not None:
            self._add_tag_filter(normalize(query.tags))

    @staticmethod
    def supports(query: ListSplitsQuery) -> bool:
        """Return whether a search would apply all of a query's filters."""
        remainder = msgspec.structs.replace(query, index_uids=None, time_range=UNBOUNDED, tags=None)
        return query.index_uids is not None and remainder == _ALL_PUBLISHED

    def find_page(
        self, cursor: SplitCursor | None, max_bytes: int, connection: sqlite3.Connection
    ) -> SplitPage:
        """Select the next documents. This begins a transaction, which the caller must end.

        Args:
            cursor: From the previous page, or None for the first one.
            max_bytes: The size limit of a batch. A larger document gets a batch of its own.
        """
        matcher = self._matcher
        if matcher is not None:
            connection.create_function(
                "matches_filter", 1, lambda tags: matcher.matches(msgspec.json.decode(tags))
            )
        try:
            connection.execute("BEGIN")
            if cursor is None:
                return self._find_current(None, max_bytes, connection)
            return self._continue(cursor, max_bytes, connection)
        finally:
            if matcher is not None:
                # Otherwise the idle connection would keep a large filter in memory.
                connection.create_function("matches_filter", 1, None)

    def _continue(
        self, cursor: SplitCursor, max_bytes: int, connection: sqlite3.Connection
    ) -> SplitPage:
        newest_sequence = _last_sequence("retired_splits", connection)
        last_sequence = min(newest_sequence, cursor.after_sequence + PAGE_ROWS)
        _, retired = self._select_batches(
            _FIND_RETIRED,
            self._parameters_at(cursor) | {"last_sequence": last_sequence},
            max_bytes,
            connection,
        )
        if last_sequence < newest_sequence:
            # The key must not move past any removed split that has yet to be recovered.
            return SplitPage(retired, msgspec.structs.replace(cursor, after_sequence=last_sequence))
        page = self._find_current(cursor, max_bytes, connection)
        return SplitPage(retired + page.batches, page.next_cursor)

    def _find_current(
        self, cursor: SplitCursor | None, max_bytes: int, connection: sqlite3.Connection
    ) -> SplitPage:
        parameters = self._parameters_at(cursor)
        position = _FROM_CURSOR if cursor else _FROM_START
        template = f"{_FIND_SPLITS} AND {position} LIMIT {PAGE_ROWS}"
        row_count, batches = self._select_batches(template, parameters, max_bytes, connection)
        if row_count < PAGE_ROWS:
            return SplitPage(batches, None)
        sql = f"{_FIND_KEYS} AND {position} LIMIT 1 OFFSET {PAGE_ROWS - 1}"
        [key] = connection.execute(sql, parameters).fetchall()
        index_uid, max_duration, range_end, range_start, document_id = key
        next_cursor = SplitCursor(
            index_uid,
            max_duration,
            range_end,
            range_start,
            document_id,
            _last_sequence("retired_splits", connection),
            cursor.last_document_id if cursor else _last_sequence("documents", connection),
        )
        return SplitPage(batches, next_cursor)

    def _select_batches(
        self, template: str, parameters: _Parameters, max_bytes: int, connection: sqlite3.Connection
    ) -> tuple[int, list[DocumentBatch]]:
        """Return how many splits a query finds, and the batches of those whose tags match."""
        splits = template.format(
            columns=f"document_id, document_size, {self._tag_filter} AS is_match"
        )
        sql = _COLLECT_MATCHES.format(splits=splits)
        row_count, ids_json, sizes_json = connection.execute(sql, parameters).fetchone()
        return row_count, _to_batches(ids_json, sizes_json, max_bytes)

    def _parameters_at(self, cursor: SplitCursor | None) -> _Parameters:
        if cursor is None:
            return self._parameters
        return self._parameters | msgspec.structs.asdict(cursor)

    def _add_tag_filter(self, group: TagGroup) -> None:
        if _sql_cost(group) <= MAX_SQL_FILTER_OPERANDS:
            self._tag_filter = self._group_condition(group)
        else:
            self._matcher = TagMatcher(group)
            self._tag_filter = f"matches_filter({_TAGS})"

    def _group_condition(self, group: TagGroup) -> str:
        operands = [
            *(self._tag_condition(tag) for tag in group.present),
            *(f"NOT {self._tag_condition(tag)}" for tag in group.absent),
            *(self._group_condition(subgroup) for subgroup in group.subgroups),
        ]
        operator = " AND " if group.requires_all else " OR "
        return f"({operator.join(operands)})" if operands else "TRUE"

    def _tag_condition(self, tag: str) -> str:
        name = f"tag_{len(self._parameters)}"
        self._parameters[name] = encode_tags([tag]).removeprefix("[").removesuffix("]")
        return f"instr({_TAGS}, :{name})"


def build_message(batch: DocumentBatch, connection: sqlite3.Connection) -> bytes:
    """Return a serialized `ListSplitsResponse` that contains the given documents.

    Raises:
        Internal: One of the splits is malformed in PostgreSQL.
        DamagedFileError: One of the documents is missing or has been overwritten.
    """
    parameters = (batch.ids_json,)
    (joined_documents,) = connection.execute(_JOIN_DOCUMENTS, parameters).fetchone()
    if joined_documents and len(joined_documents) == batch.size_bytes + batch.count - 1:
        check_document(joined_documents)
        return encode_response(joined_documents)
    (error,) = connection.execute(_FIND_ERROR, parameters).fetchone()
    if error is not None:
        raise errors.Internal(INVALID_SPLIT, error)
    raise DamagedFileError("the metadata of a split is missing")


def check_batch(batch: DocumentBatch, connection: sqlite3.Connection) -> None:
    """Fail like `build_message` if a page is missing or zeroed, at a fraction of its cost."""
    (count,) = connection.execute(_COUNT_INTACT, (batch.ids_json,)).fetchone()
    if count != batch.count:
        build_message(batch, connection)


def _to_batches(ids_json: str, sizes_json: str, max_bytes: int) -> list[DocumentBatch]:
    """Group documents into batches, given parallel arrays of their IDs and sizes."""
    sizes = _decode_integers(sizes_json)
    if (total_bytes := sum(sizes)) <= max_bytes:
        return [DocumentBatch(ids_json, len(sizes), total_bytes)] if sizes else []
    offsets = list(accumulate(sizes, initial=0))
    document_ids = _decode_integers(ids_json)
    batches = []
    start = 0
    while start < len(document_ids):
        end = max(start + 1, bisect_right(offsets, offsets[start] + max_bytes) - 1)
        batch_ids = documents.encode(document_ids[start:end])
        batches.append(DocumentBatch(batch_ids, end - start, offsets[end] - offsets[start]))
        start = end
    return batches


def _last_sequence(table: str, connection: sqlite3.Connection) -> int:
    (sequence,) = connection.execute(_LAST_SEQUENCE, (table,)).fetchone()
    return int(sequence)


def _sql_cost(group: TagGroup) -> float:
    """Return the number of operands in a filter, or infinity if SQL cannot evaluate it."""
    tags = group.present + group.absent
    if "," in tags:
        # A substring search would find this tag between any two others.
        return math.inf
    return len(tags) + sum(1 + _sql_cost(subgroup) for subgroup in group.subgroups)


def _to_bound(timestamp: int | None, *, default: float) -> float:
    """Convert a bound to a value that SQLite accepts and that compares the same way."""
    if timestamp is None:
        return default
    if timestamp in _I64_RANGE:
        return timestamp
    return 2.0**64 if timestamp > 0 else -(2.0**64)
