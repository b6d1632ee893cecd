"""The metadata document of an index: served with its creation time, changed under a row lock.

Every change of the metadata and every publish locks the row of the index first. A change touches
only its own keys: all others, unknown ones included, keep the exact text that they were stored in.

Facts: the column `create_timestamp` wins over the one in the document; another incarnation of the
index ID is "not found".
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final, Literal

import asyncpg
import msgspec

from proxy import errors
from proxy.metastore import documents
from proxy.metastore.documents import Fields
from proxy.metastore.requests import index_id_of, statement
from proxy.postgres.pool import Database

STRUCT: Final = "IndexMetadata"
CURRENT_VERSION: Final = "0.9"
Version = Literal["0.7", "0.8", "0.9"]
_REQUIRED_KEYS: Final = {"version", "index_uid", "index_config", "checkpoint", "sources"}

# Source ID -> partition ID -> position.
Checkpoint = dict[str, dict[str, str]]


class _Source(msgspec.Struct):
    source_id: str


class _IndexMetadata(msgspec.Struct):
    """What a change of a stored document relies on."""

    version: Version
    index_config: Fields
    checkpoint: Checkpoint
    sources: list[_Source]


class LockedIndex:
    """The metadata of an index whose row is locked, to be edited in place.

    checkpoint   how far each source has been read
    sources      source ID -> JSON text of its config
    config       the keys of `index_config`
    """

    def __init__(self, index_id: str, text: str, create_timestamp: int) -> None:
        known = documents.decode(text, _IndexMetadata, STRUCT)
        self.index_id = index_id
        self.checkpoint = known.checkpoint
        self.config = known.index_config
        self._fields = _decode_with_timestamp(text, create_timestamp)
        configs = documents.decode(self._fields["sources"], list[msgspec.Raw], STRUCT)
        self.sources = {
            source.source_id: config for source, config in zip(known.sources, configs, strict=True)
        }

    def source(self, source_id: str) -> msgspec.Raw:
        """Return the config of a source. `NotFound(Source)` if the index has none of that ID."""
        if source_id not in self.sources:
            raise errors.NotFound(errors.source(self.index_id, source_id))
        return self.sources[source_id]

    def to_json(self) -> str:
        """Return the whole document with all changes."""
        changed = {
            "index_config": self.config,
            "checkpoint": self.checkpoint,
            "sources": list(self.sources.values()),
        }
        return documents.encode({**self._fields, **changed})


@asynccontextmanager
async def lock(
    db: Database, index_uid: str, *, always_save: bool = False
) -> AsyncIterator[tuple[asyncpg.Connection, LockedIndex]]:
    """Lock an index in a transaction, and store what the caller changes of its metadata.

    `NotFound(Index)` if the ID is unknown or belongs to another incarnation,
    `JsonDeserializeError` if the stored document lacks what a change relies on.
    """
    index_id = index_id_of(index_uid)
    async with db.transaction() as connection:
        row = await connection.fetchrow(statement("indexes/lock"), index_uid)
        if row is None:
            raise errors.NotFound(errors.index(index_id))
        index = LockedIndex(index_id, *row)
        before = index.to_json()
        yield connection, index
        after = index.to_json()
        if always_save or after != before:
            await connection.execute(statement("indexes/save"), index_uid, after)


def render(row: asyncpg.Record) -> bytes:
    """Return the JSON text for an answer: the stored document with the column's creation time.

    `JsonDeserializeError` if it is no JSON, or lacks what every reader needs.
    """
    fields = _decode_with_timestamp(row["index_metadata_json"], row["create_timestamp"])
    return msgspec.json.encode(fields)


def _decode_with_timestamp(text: str, create_timestamp: int) -> Fields:
    fields = documents.decode(text, Fields, STRUCT)
    if missing := _REQUIRED_KEYS - fields.keys():
        raise errors.JsonDeserializeError(STRUCT, f"missing fields: {', '.join(sorted(missing))}")
    fields["create_timestamp"] = documents.raw(create_timestamp)
    return fields
