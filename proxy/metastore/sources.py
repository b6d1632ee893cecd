"""Sources of an index: where documents come from, and how far each of them has been read.

Facts: every change is one transaction under the lock of the index's row; an unknown index or
another incarnation is `NotFound(Index)`; what changes nothing writes nothing.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from proxy import errors, ids
from proxy.metastore import documents
from proxy.metastore.documents import Fields
from proxy.metastore.index_metadata import Version, lock
from proxy.metastore.requests import required_index_uid, statement
from proxy.postgres.pool import Database
from proxy.proto.quickwit import metastore_pb2 as pb

STRUCT: Final = "quickwit_config::source_config::SourceConfig"
_RESERVED_IDS: Final = frozenset({"_ingest-cli-source", "_ingest-api-source", "_ingest-source"})


class _SourceConfig(msgspec.Struct):
    """What the metastore relies on in a source config."""

    version: Version
    source_id: str
    source_type: str
    num_pipelines: Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)] = 1
    enabled: bool = True
    params: msgspec.Raw = msgspec.Raw(b"null")


class _FileParams(msgspec.Struct):
    notifications: list[msgspec.Raw] = []


def decode_new(text: str) -> tuple[str, msgspec.Raw]:
    """Return the ID of a source and its config, which is stored as it came.

    `JsonDeserializeError` if the config lacks what the metastore relies on.
    """
    config = documents.decode(text, _SourceConfig, STRUCT)
    problem = ids.identifier_problem("source", config.source_id)
    if problem and config.source_id not in _RESERVED_IDS:
        raise errors.JsonDeserializeError(STRUCT, problem)
    if config.source_type == "stdin":
        reason = "a source of type `stdin` is only for local ingestion by the command line"
        raise errors.JsonDeserializeError(STRUCT, reason)
    return config.source_id, documents.decode(text, msgspec.Raw, STRUCT)


def is_shard_tracked(config: msgspec.Raw) -> bool:
    """Whether the positions of a source live in the table `shards`, not in the index metadata.

    They do for sources of type `ingest`, and for `file` sources with notifications.
    """
    source = documents.decode(config, _SourceConfig, STRUCT)
    if source.source_type != "file":
        return source.source_type == "ingest"
    return bool(documents.decode(source.params, _FileParams, STRUCT).notifications)


async def add_source(db: Database, request: pb.AddSourceRequest) -> None:
    """Add a source with an empty checkpoint, or with the one it left behind.

    `AlreadyExists` if the source ID is taken, `JsonDeserializeError` for a config that lacks what
    the metastore relies on.
    """
    index_uid = required_index_uid(request)
    source_id, config = decode_new(request.source_config_json)
    async with lock(db, index_uid) as (_, index):
        if source_id in index.sources:
            raise errors.AlreadyExists(errors.source(index.index_id, source_id))
        index.sources[source_id] = config
        index.checkpoint.setdefault(source_id, {})


async def update_source(db: Database, request: pb.UpdateSourceRequest) -> None:
    """Replace the config of a source; its checkpoint stays.

    `NotFound` for the index or the source; `JsonDeserializeError` as for a new source.
    """
    index_uid = required_index_uid(request)
    source_id, config = decode_new(request.source_config_json)
    async with lock(db, index_uid) as (_, index):
        index.source(source_id)
        index.sources[source_id] = config


async def toggle_source(db: Database, request: pb.ToggleSourceRequest) -> None:
    """Enable or disable a source. `NotFound` for the index or the source."""
    index_uid = required_index_uid(request)
    async with lock(db, index_uid) as (_, index):
        current = index.source(request.source_id)
        if documents.decode(current, _SourceConfig, STRUCT).enabled != request.enable:
            config = documents.decode(current, Fields, STRUCT)
            config["enabled"] = documents.raw(request.enable)
            index.sources[request.source_id] = documents.raw(config)


async def delete_source(db: Database, request: pb.DeleteSourceRequest) -> None:
    """Remove a source with its checkpoint and all its shards.

    `NotFound` for the index or the source.
    """
    index_uid = required_index_uid(request)
    async with lock(db, index_uid) as (connection, index):
        index.source(request.source_id)
        del index.sources[request.source_id]
        index.checkpoint.pop(request.source_id, None)
        await connection.execute(statement("sources/delete_shards"), index_uid, request.source_id)


async def reset_source_checkpoint(db: Database, request: pb.ResetSourceCheckpointRequest) -> None:
    """Forget how far a source has been read; the source and its shards stay.

    `NotFound` for the index only: an unknown source is success without a write.
    """
    index_uid = required_index_uid(request)
    async with lock(db, index_uid) as (_, index):
        index.checkpoint.pop(request.source_id, None)
