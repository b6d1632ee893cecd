"""Queries for cached index metadata."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Callable, Mapping, Sequence
from contextlib import aclosing, closing
from functools import partial
from typing import Final

import msgspec

from proxy import errors
from proxy.cache.failures import DamagedFileError, check_document
from proxy.cache.serving.connections import ReadPool
from proxy.metastore import documents
from proxy.metastore.index_patterns import IndexPatterns
from proxy.metastore.index_reads import IndexBatches, RenderedIndex
from proxy.metastore.pattern_matching import simplify
from proxy.postgres import read_query

# Each list holds a connection and a snapshot while it is being compressed.
MAX_CONCURRENT_LISTS: Final = 8
_BATCH_ROWS: Final = 64
_BATCH_BYTES: Final = 256 * 1024

_SELECT: Final = "SELECT index_uid, index_id, document, error FROM "
_BY_ID: Final = _SELECT + "indexes WHERE index_id = ?"
_BY_UID: Final = _SELECT + "indexes WHERE index_uid = ?"
_BY_ROW_IDS: Final = _SELECT + "json_each(?) CROSS JOIN indexes ON indexes.rowid = value"
_FIND_BY_NAME: Final = read_query(__package__, "indexes_by_name")
_FIND_BY_PATTERN: Final = read_query(__package__, "indexes_by_pattern")
_IS_LISTED: Final = "index_id IN (SELECT value FROM json_each(:{ids}))"


class CachedIndexReader:
    """An `IndexReader` that queries the cache."""

    def __init__(self, pool: ReadPool) -> None:
        self._pool = pool
        self._list_slots = asyncio.Semaphore(MAX_CONCURRENT_LISTS)

    async def get_by_id(self, index_id: str) -> RenderedIndex | None:
        """Look up an index by ID."""
        return await self._pool.run(partial(_fetch_one, _BY_ID, index_id))

    async def get_by_uid(self, index_uid: str) -> RenderedIndex | None:
        """Look up an index by UID."""
        return await self._pool.run(partial(_fetch_one, _BY_UID, index_uid))

    def get_many(self, index_ids: Sequence[str], index_uids: Sequence[str]) -> IndexBatches:
        """Yield the indexes that have any of these IDs or UIDs."""
        # SQLite's JSON functions truncate a string at a NUL, which no stored name contains.
        parameters = {
            "ids": documents.encode([name for name in index_ids if "\0" not in name]),
            "uids": documents.encode([name for name in index_uids if "\0" not in name]),
        }
        return self._list(_FIND_BY_NAME, parameters)

    def list_matching(self, patterns: IndexPatterns) -> IndexBatches:
        """Yield the indexes whose IDs match the patterns."""
        included = patterns.included
        if len(included) == 1 and "*" not in included[0] and not patterns.excluded:
            return self._list_one(included[0], patterns.admits)
        return self._list_by_patterns(patterns)

    async def _list_by_patterns(self, patterns: IndexPatterns) -> IndexBatches:
        patterns = await simplify(patterns, self._list_ids)
        sql, parameters = _pattern_query(patterns, "json_group_array(row_id)")
        async with aclosing(self._list(sql, parameters, patterns.admits)) as batches:
            async for batch in batches:
                yield batch

    async def _list_ids(self, patterns: IndexPatterns) -> str:
        sql, parameters = _pattern_query(patterns, "group_concat(index_id, char(10))")
        (index_ids,) = await self._pool.run(
            lambda connection: connection.execute(sql, parameters).fetchone()
        )
        return index_ids or ""

    async def _list_one(self, index_id: str, admits: Callable[[str], bool] | None) -> IndexBatches:
        if admits and not admits(index_id):
            return
        index = await self.get_by_id(index_id)
        if index is not None:
            yield [index]

    async def _list(
        self, sql: str, parameters: Mapping[str, str], admits: Callable[[str], bool] | None = None
    ) -> IndexBatches:
        async with self._list_slots:
            with self._pool.snapshot() as snapshot:
                row_ids = await self._pool.run(partial(_find_row_ids, sql, parameters), snapshot)
                while row_ids:
                    fetch = partial(_fetch_batch, row_ids[:_BATCH_ROWS], admits)
                    row_count, batch = await self._pool.run(fetch, snapshot)
                    del row_ids[:row_count]
                    yield batch


def _pattern_query(patterns: IndexPatterns, aggregate: str) -> tuple[str, dict[str, str]]:
    """Return a query that aggregates the matching indexes, and its parameters."""
    parameters = {
        "exact_ids": documents.encode(patterns.exact_ids),
        "prefixes": documents.encode(patterns.prefixes()),
    }
    sql = _FIND_BY_PATTERN.format(
        aggregate=aggregate,
        wildcards=_matches_any(patterns.wildcards, "wildcard", parameters),
        excluded=_matches_any(patterns.excluded, "excluded", parameters),
    )
    return sql, parameters


def _find_row_ids(
    sql: str, parameters: Mapping[str, str], connection: sqlite3.Connection
) -> list[int]:
    (row_ids_json,) = connection.execute(sql, parameters).fetchone()
    return sorted(msgspec.json.decode(row_ids_json, type=set[int]))


def _fetch_one(sql: str, key: str, connection: sqlite3.Connection) -> RenderedIndex | None:
    rows = connection.execute(sql, (key,)).fetchall()
    return _to_index(*rows[0]) if rows else None


def _fetch_batch(
    row_ids: list[int], admits: Callable[[str], bool] | None, connection: sqlite3.Connection
) -> tuple[int, list[RenderedIndex]]:
    """Fetch rows in order until the batch is full. Return their number and the admitted indexes."""
    row_count = 0
    batch = []
    size = 0
    with closing(connection.execute(_BY_ROW_IDS, (documents.encode(row_ids),))) as rows:
        for index_uid, index_id, document, error in rows:
            row_count += 1
            if admits and not admits(index_id):
                continue
            index = _to_index(index_uid, index_id, document, error)
            batch.append(index)
            size += len(index.metadata_json)
            if size >= _BATCH_BYTES:
                break
    if row_count == 0:
        raise DamagedFileError("the metadata of an index is missing")
    return row_count, batch


def _to_index(index_uid: str, index_id: str, document: bytes, error: str | None) -> RenderedIndex:
    if error is not None:
        raise errors.JsonDeserializeError("IndexMetadata", error)
    check_document(document)
    return RenderedIndex(index_uid, index_id, document)


def _matches_any(patterns: Sequence[str], name: str, parameters: dict[str, str]) -> str:
    """Return a condition on `index_id`, and add its parameters, whose keys start with `name`."""
    conditions = []
    if exact_ids := [pattern for pattern in patterns if "*" not in pattern]:
        parameters[name] = documents.encode(exact_ids)
        conditions.append(_IS_LISTED.format(ids=name))
    for number, pattern in enumerate(patterns):
        if "*" in pattern:
            # Next to a wildcard, `_` matches any character, as in LIKE.
            parameters[f"{name}_{number}"] = pattern.replace("_", "?")
            # The `+` keeps SQLite from scanning the pattern's own, wider prefix instead.
            conditions.append(f"+index_id GLOB :{name}_{number}")
    return " OR ".join(conditions) or "FALSE"
