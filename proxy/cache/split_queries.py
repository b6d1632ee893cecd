"""Queries for cached splits.

Each statement aggregates its result into a single row. Python's `sqlite3` module releases and
reacquires the GIL for every row, which costs more than reading the row.
"""

from __future__ import annotations

import math
import sqlite3
from bisect import bisect_right
from itertools import accumulate
from typing import Final

import msgspec

from proxy import errors
from proxy.cache.columns import encode_tags
from proxy.cache.failures import DamagedFileError, check_document
from proxy.metastore import documents
from proxy.metastore.list_splits import INVALID_SPLIT, encode_response
from proxy.metastore.split_query import ListSplitsQuery
from proxy.metastore.tag_filter import TagGroup, TagMatcher, normalize
from proxy.postgres import read_query

# Filters up to this size are evaluated by SQLite, with one substring search per tag. Larger ones
# call a `TagMatcher`, which costs more per split but does not depend on the size of the filter.
MAX_SQL_FILTER_OPERANDS: Final = 12

_FIND_SPLITS: Final = read_query(__package__, "read/find_splits")
_JOIN_DOCUMENTS: Final = read_query(__package__, "read/join_documents")
_COUNT_INTACT: Final = read_query(__package__, "read/count_intact_documents")
_FIND_ERROR: Final = "SELECT max(error) FROM json_each(?) JOIN documents ON document_id = value"
# A split's tags as JSON text. See `SearchColumns.tags`.
_TAGS: Final = """coalesce(splits.tags, (
    SELECT json_extract(CAST(document AS TEXT), '$.tags')
    FROM documents WHERE documents.document_id = splits.document_id
), '[]')"""

_I64_RANGE: Final = range(-(2**63), 2**63)
_decode_integers: Final = msgspec.json.Decoder(list[int]).decode


class DocumentBatch(msgspec.Struct, frozen=True):
    """The documents of one response message.

    Attributes:
        ids_json: Their IDs as a JSON array. Batches are kept for as long as the caller reads, and
            this form is a fifth the size of a list.
        size_bytes: Their total size, without separators.
    """

    ids_json: str
    count: int
    size_bytes: int


class SplitSearch:
    """A split query translated to SQLite.

    Raises:
        JsonDeserializeError: The tag filter is nested too deeply.
    """

    def __init__(self, query: ListSplitsQuery) -> None:
        self._sql = _FIND_SPLITS
        self._parameters: dict[str, str | float] = {
            "index_uids": documents.encode(sorted(set(query.index_uids or ()))),
            "start": _to_bound(query.time_range.lowest, default=-math.inf),
            "end": _to_bound(query.time_range.highest, default=math.inf),
        }
        self._matcher: TagMatcher | None = None
        if query.tags is not None:
            self._add_tag_filter(normalize(query.tags))

    def find_batches(self, max_bytes: int, connection: sqlite3.Connection) -> list[DocumentBatch]:
        """Return the document IDs of the matching splits, in batches of at most `max_bytes`.

        A document that exceeds the limit gets a batch of its own.
        """
        ids_json, sizes_json = self._execute(connection)
        offsets = list(accumulate(_decode_integers(sizes_json), initial=0))
        document_ids = _decode_integers(ids_json)
        batches = []
        start = 0
        while start < len(document_ids):
            end = max(start + 1, bisect_right(offsets, offsets[start] + max_bytes) - 1)
            batch_ids = documents.encode(document_ids[start:end])
            batches.append(DocumentBatch(batch_ids, end - start, offsets[end] - offsets[start]))
            start = end
        return batches

    def _execute(self, connection: sqlite3.Connection) -> tuple[str, str]:
        matcher = self._matcher
        if matcher is not None:
            connection.create_function(
                "matches_filter", 1, lambda tags: matcher.matches(msgspec.json.decode(tags))
            )
        try:
            ids_json, sizes_json = connection.execute(self._sql, self._parameters).fetchone()
        finally:
            if matcher is not None:
                # Otherwise the idle connection would keep a large filter in memory.
                connection.create_function("matches_filter", 1, None)
        return ids_json, sizes_json

    def _add_tag_filter(self, group: TagGroup) -> None:
        if _sql_cost(group) <= MAX_SQL_FILTER_OPERANDS:
            self._sql += f"AND {self._group_condition(group)}"
        else:
            self._matcher = TagMatcher(group)
            self._sql += f"AND matches_filter({_TAGS})"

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
