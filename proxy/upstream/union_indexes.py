"""The index metadata of several databases, presented as one `IndexReader`."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from typing import TypeAlias

from proxy.metastore.index_patterns import IndexPatterns
from proxy.metastore.index_reads import IndexBatches, IndexOperation, IndexReader, RenderedIndex
from proxy.upstream.union_parts import UnionParts, duplicate_uid
from proxy.upstream.union_scope import visible_uids
from proxy.upstream.upstream import Upstream

_Operations: TypeAlias = Sequence[tuple[Upstream, IndexOperation]]


class UnionIndexReader:
    """Reads the visible indexes of all databases for one call. Nothing is renamed.

    Every method also raises the errors of `UnionParts`, and `FailedPrecondition` if an index that
    it would return has the same UID as one in another database.
    """

    def __init__(self, parts: UnionParts) -> None:
        self._parts = parts

    async def get_by_id(self, index_id: str) -> RenderedIndex | None:
        """Return the first match in configuration order."""
        return await _first(self.get_many([index_id], []))

    async def get_by_uid(self, index_uid: str) -> RenderedIndex | None:
        """Return the index from the one database that has it."""
        return await _first(self.get_many([], [index_uid]))

    def get_many(self, index_ids: Sequence[str], index_uids: Sequence[str]) -> IndexBatches:
        """Yield the indexes that have any of these IDs or UIDs, in all databases."""
        operations = []
        for upstream in self._parts.parts:
            visible_ids = [name for name in index_ids if upstream.admits(name)]
            operation = partial(_get_many, visible_ids, visible_uids(upstream, index_uids))
            operations.append((upstream, operation))
        return self._concatenate(operations)

    def list_matching(self, patterns: IndexPatterns) -> IndexBatches:
        """Yield the indexes whose IDs match the patterns."""
        operations = [
            (upstream, partial(_list_matching, replace(patterns, admits=upstream.admits)))
            for upstream in self._parts.parts
        ]
        return self._concatenate(operations)

    async def _concatenate(self, operations: _Operations) -> IndexBatches:
        owners: dict[str, Upstream] = {}
        for upstream, operation in operations:
            async with aclosing(self._parts.read_indexes(upstream, operation)) as batches:
                async for batch in batches:
                    for index in batch:
                        owner = owners.setdefault(index.index_uid, upstream)
                        if owner is not upstream:
                            raise duplicate_uid(index.index_uid, owner, upstream)
                    yield batch


async def _first(batches: IndexBatches) -> RenderedIndex | None:
    # All of them are read, so that a duplicate UID is noticed.
    indexes = [index async for batch in batches for index in batch]
    return indexes[0] if indexes else None


def _get_many(
    index_ids: Sequence[str], index_uids: Sequence[str], reader: IndexReader
) -> IndexBatches:
    return reader.get_many(index_ids, index_uids)


def _list_matching(patterns: IndexPatterns, reader: IndexReader) -> IndexBatches:
    return reader.list_matching(patterns)
