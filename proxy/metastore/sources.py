"""The RPCs that manage the sources of an index.

Each RPC runs in one transaction that locks the index row, and skips the write if nothing changed.
All of them raise `NotFound` if the requested incarnation of the index does not exist.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from proxy import errors, ids
from proxy.metastore import documents, index_metadata
from proxy.metastore.documents import Fields
from proxy.metastore.index_metadata import FormatVersion, lock
from proxy.metastore.requests import required_index_uid
from proxy.metastore.statements import statement
from proxy.postgres import QueryRunner
from proxy.proto.quickwit import metastore_pb2 as pb

STRUCT_NAME: Final = "quickwit_config::source_config::SourceConfig"
# An error in a stored config is not the caller's, and is reported as one in its index.
_STORED_STRUCT_NAME: Final = index_metadata.STRUCT_NAME
_RESERVED_IDS: Final = frozenset({"_ingest-cli-source", "_ingest-api-source", "_ingest-source"})
# From `SourceParams` in the quickwit-config crate. Sources of other types can still be stored.
_SOURCE_TYPES: Final = frozenset(
    {
        "file",
        "ingest",
        "ingest-api",
        "ingest-cli",
        "kafka",
        "kinesis",
        "pubsub",
        "pulsar",
        "vec",
        "void",
    }
)
# A new pipeline of these types starts its first delta at the stored position, even if that record
# no longer exists. Pub/Sub and the ingest API discard what they have delivered or published.
# File sources are either shard-tracked or never scheduled, so the rule cannot protect them.
_REPLAYABLE_TYPES: Final = frozenset({"kafka", "kinesis", "pulsar"})


class _SourceConfig(msgspec.Struct):
    """The fields of a source config that the metastore uses."""

    version: FormatVersion
    source_id: str
    source_type: str
    num_pipelines: Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)] = 1
    enabled: bool = True
    params: msgspec.Raw = msgspec.Raw(b"null")


class _FileParams(msgspec.Struct):
    notifications: list[msgspec.Raw] = []


def decode_new(text: str) -> tuple[str, msgspec.Raw]:
    """Validate a source config, and return its ID and its unmodified JSON.

    Raises:
        JsonDeserializeError: The config is malformed.
    """
    config = documents.decode(text, _SourceConfig, STRUCT_NAME)
    problem = ids.identifier_problem("source", config.source_id)
    if problem and config.source_id not in _RESERVED_IDS:
        raise errors.JsonDeserializeError(STRUCT_NAME, problem)
    if config.source_type == "stdin":
        reason = "`stdin` sources can only be used for local ingestion from the command line"
        raise errors.JsonDeserializeError(STRUCT_NAME, reason)
    return config.source_id, documents.decode(text, msgspec.Raw, STRUCT_NAME)


def is_shard_tracked(config: msgspec.Raw, *, has_token: bool) -> bool:
    """Return whether a source's positions are stored in `shards` rather than the index metadata.

    This applies to `ingest` sources and to `file` sources with notifications.

    Args:
        config: The source's JSON config.
        has_token: Whether the caller presented a publish token, which suggests that it uses shards.

    Raises:
        Unsupported: There is a token, and the source type is unknown.
    """
    source = documents.decode(config, _SourceConfig, _STORED_STRUCT_NAME)
    if has_token and source.source_type not in _SOURCE_TYPES:
        raise errors.Unsupported.unknown(f"source type `{source.source_type}` with a publish token")
    if source.source_type != "file":
        return source.source_type == "ingest"
    return bool(documents.decode(source.params, _FileParams, _STORED_STRUCT_NAME).notifications)


def is_replayable(config: msgspec.Raw) -> bool:
    """Return whether a source that is not shard-tracked rereads from its checkpoint on restart."""
    return (
        documents.decode(config, _SourceConfig, _STORED_STRUCT_NAME).source_type
        in _REPLAYABLE_TYPES
    )


async def add_source(database: QueryRunner, request: pb.AddSourceRequest) -> None:
    """Add a source, keeping any existing checkpoint with the same ID.

    Raises:
        AlreadyExists: The source ID is taken.
        JsonDeserializeError: The config is malformed.
    """
    index_uid = required_index_uid(request)
    source_id, config = decode_new(request.source_config_json)
    async with lock(database, index_uid) as (_, index):
        if source_id in index.sources:
            raise errors.AlreadyExists(errors.source(index.index_id, source_id))
        index.sources[source_id] = config
        index.checkpoint.setdefault(source_id, {})


async def update_source(database: QueryRunner, request: pb.UpdateSourceRequest) -> None:
    """Replace a source's config, keeping its checkpoint.

    Raises:
        NotFound: The index or source does not exist.
        JsonDeserializeError: The config is malformed.
    """
    index_uid = required_index_uid(request)
    source_id, config = decode_new(request.source_config_json)
    async with lock(database, index_uid) as (_, index):
        index.source(source_id)  # Raises NotFound.
        index.sources[source_id] = config


async def toggle_source(database: QueryRunner, request: pb.ToggleSourceRequest) -> None:
    """Enable or disable a source.

    Raises:
        NotFound: The index or source does not exist.
    """
    index_uid = required_index_uid(request)
    async with lock(database, index_uid) as (_, index):
        current = index.source(request.source_id)
        if documents.decode(current, _SourceConfig, _STORED_STRUCT_NAME).enabled != request.enable:
            config = documents.decode(current, Fields, _STORED_STRUCT_NAME)
            config["enabled"] = documents.raw(request.enable)
            index.sources[request.source_id] = documents.raw(config)


async def delete_source(database: QueryRunner, request: pb.DeleteSourceRequest) -> None:
    """Delete a source along with its checkpoint and shards.

    Raises:
        NotFound: The index or source does not exist.
    """
    index_uid = required_index_uid(request)
    async with lock(database, index_uid) as (connection, index):
        index.source(request.source_id)  # Raises NotFound.
        del index.sources[request.source_id]
        index.checkpoint.pop(request.source_id, None)
        await connection.execute(statement("sources/delete_shards"), index_uid, request.source_id)


async def reset_source_checkpoint(
    database: QueryRunner, request: pb.ResetSourceCheckpointRequest
) -> None:
    """Clear a source's checkpoint, keeping its shards. An unknown source is ignored."""
    index_uid = required_index_uid(request)
    async with lock(database, index_uid) as (_, index):
        index.checkpoint.pop(request.source_id, None)
