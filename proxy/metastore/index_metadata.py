"""Rendering, locking and editing of index metadata documents.

Every metadata change and every publish locks the index row first. Keys that a change does not
touch, including unknown ones, keep their exact text. The `create_timestamp` column overrides the
value in the document.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final, Literal, Self, TypeAlias

import asyncpg
import msgspec

from proxy import errors
from proxy.ids import index_id_of
from proxy.metastore import documents
from proxy.metastore.documents import Fields
from proxy.metastore.statements import statement
from proxy.postgres import QueryRunner

STRUCT_NAME: Final = "IndexMetadata"
CURRENT_VERSION: Final = "0.9"
FormatVersion: TypeAlias = Literal["0.7", "0.8", "0.9"]
_REQUIRED_KEYS: Final = {"version", "index_uid", "index_config", "checkpoint", "sources"}

# Source ID -> partition ID -> position.
Checkpoint: TypeAlias = dict[str, dict[str, str]]


class _StoredSource(msgspec.Struct):
    source_id: str


class _EditableMetadata(msgspec.Struct):
    """The fields that must be valid for a stored document to be edited."""

    version: FormatVersion
    index_config: Fields
    checkpoint: Checkpoint
    sources: list[_StoredSource]


class LockedIndex:
    """The mutable metadata of an index whose row is locked.

    Attributes:
        checkpoint: The read position of each source partition.
        sources: The JSON config of each source, by source ID.
        config: The members of `index_config`.
    """

    def __init__(self, index_id: str, text: str, create_timestamp: int) -> None:
        metadata = documents.decode(text, _EditableMetadata, STRUCT_NAME)
        self.index_id = index_id
        self.checkpoint = metadata.checkpoint
        self.config = metadata.index_config
        self._fields = _decode_with_timestamp(text, create_timestamp)
        configs = documents.decode(self._fields["sources"], list[msgspec.Raw], STRUCT_NAME)
        self.sources = {
            source.source_id: config
            for source, config in zip(metadata.sources, configs, strict=True)
        }

    @classmethod
    def from_row(cls, index_uid: str, row: asyncpg.Record | None) -> Self:
        """Decode the result of `indexes/lock`. The errors are those of `lock`."""
        index_id = index_id_of(index_uid)
        if row is None:
            raise errors.NotFound(errors.index(index_id))
        return cls(index_id, row["index_metadata_json"], row["create_timestamp"])

    def source(self, source_id: str) -> msgspec.Raw:
        """Return the config of a source.

        Raises:
            NotFound: The index has no such source.
        """
        if source_id not in self.sources:
            raise errors.NotFound(errors.source(self.index_id, source_id))
        return self.sources[source_id]

    def to_json(self) -> str:
        """Serialize the full document, including any changes."""
        changed = {
            "index_config": self.config,
            "checkpoint": self.checkpoint,
            "sources": list(self.sources.values()),
        }
        return documents.encode({**self._fields, **changed})


@asynccontextmanager
async def lock(
    database: QueryRunner, index_uid: str
) -> AsyncIterator[tuple[asyncpg.Connection, LockedIndex]]:
    """Lock an index in a new transaction, and save any metadata changes on exit.

    Yields:
        The transaction's connection and the metadata to edit.

    Raises:
        NotFound: This incarnation of the index does not exist.
        JsonDeserializeError: The stored document is corrupt, or its version is unknown.
    """
    async with database.transaction() as connection:
        row = await connection.fetchrow(statement("indexes/lock"), index_uid)
        index = LockedIndex.from_row(index_uid, row)
        before = index.to_json()
        yield connection, index
        after = index.to_json()
        if after != before:
            await connection.execute(statement("indexes/save"), index_uid, after)


def render_index_metadata(stored_json: str | bytes, create_timestamp: int) -> bytes:
    """Render a row of the `indexes` table as the document that clients receive.

    Args:
        stored_json: The `index_metadata_json` column.
        create_timestamp: The `create_timestamp` column in Unix seconds.

    Raises:
        JsonDeserializeError: The document is not JSON, or lacks a key that its version requires.
    """
    return msgspec.json.encode(_decode_with_timestamp(stored_json, create_timestamp))


def _decode_with_timestamp(text: str | bytes, create_timestamp: int) -> Fields:
    fields = documents.decode(text, Fields, STRUCT_NAME)
    missing = _REQUIRED_KEYS - fields.keys()
    if missing and not documents.has_newer_version(fields):
        raise errors.JsonDeserializeError(
            STRUCT_NAME, f"missing fields: {', '.join(sorted(missing))}"
        )
    fields["create_timestamp"] = documents.raw(create_timestamp)
    return fields
