"""The RPCs that create, update and delete indexes, and ListIndexStats."""

from __future__ import annotations

import time

import asyncpg

from proxy import errors, ids
from proxy.ids import index_id_of
from proxy.metastore import documents, index_config, sources
from proxy.metastore.index_metadata import CURRENT_VERSION, lock
from proxy.metastore.index_patterns import IndexPatterns
from proxy.metastore.index_reads import DatabaseIndexReader
from proxy.metastore.pattern_matching import simplify
from proxy.metastore.requests import required_index_uid
from proxy.metastore.statements import statement
from proxy.postgres import QueryRunner
from proxy.proto.quickwit import metastore_pb2 as pb


async def create_index(
    database: QueryRunner, request: pb.CreateIndexRequest
) -> pb.CreateIndexResponse:
    """Create an index with its initial sources and a new UID.

    Only the fields that the metastore uses are validated. Callers must validate the rest, as
    Quickwit's REST API does: one option that Quickwit cannot parse breaks every index listing.

    Raises:
        JsonDeserializeError: The index config or a source config is malformed.
        AlreadyExists: The index ID is taken, or two sources have the same ID.
    """
    index_id, config = index_config.decode_new(request.index_config_json)
    index_uid = f"{index_id}:{ids.new_ulid()}"
    source_configs = {}
    for source_json in request.source_configs_json:
        source_id, source = sources.decode_new(source_json)
        if source_id in source_configs:
            raise errors.AlreadyExists(errors.source(index_id, source_id))
        source_configs[source_id] = source
    metadata = documents.encode(
        {
            "version": CURRENT_VERSION,
            "index_uid": index_uid,
            "index_config": config,
            "checkpoint": {source_id: {} for source_id in source_configs},
            "create_timestamp": int(time.time()),
            "sources": list(source_configs.values()),
        }
    )
    if await database.fetchval(statement("indexes/create"), index_uid, index_id, metadata) is None:
        raise errors.AlreadyExists(errors.index(index_id))
    return pb.CreateIndexResponse(
        index_uid=ids.index_uid_message(index_uid), index_metadata_json=metadata
    )


async def update_index(
    database: QueryRunner, request: pb.UpdateIndexRequest
) -> pb.IndexMetadataResponse:
    """Replace an index's settings and doc mapping. The row is written only if they differ.

    Raises:
        NotFound: The index does not exist.
        JsonDeserializeError: A document in the request is malformed.
        InvalidArgument: The new doc mapping is incompatible with the current one.
    """
    index_uid = required_index_uid(request)
    update = index_config.decode_update(request)
    async with lock(database, index_uid) as (_, index):
        index_config.apply_update(index.config, update)
    return pb.IndexMetadataResponse(index_metadata_serialized_json=index.to_json())


async def delete_index(database: QueryRunner, request: pb.DeleteIndexRequest) -> None:
    """Delete one incarnation of an index, along with its splits, shards and delete tasks.

    Raises:
        NotFound: The index does not exist. The call is therefore not idempotent.
        Db: The index still has metrics splits, whose foreign key does not cascade.
    """
    index_uid = required_index_uid(request)
    if await database.fetchval(statement("indexes/delete"), index_uid) is None:
        raise errors.NotFound(errors.index(index_id_of(index_uid)))


async def list_index_stats(
    database: QueryRunner, request: pb.ListIndexStatsRequest
) -> pb.ListIndexStatsResponse:
    """Return split counts and sizes by state for each matching index, including empty ones.

    Raises:
        Internal: The patterns are invalid, or a split has an unknown state.
    """
    patterns = IndexPatterns.parse(request.index_id_patterns, "list_index_stats")
    patterns = await simplify(patterns, DatabaseIndexReader(database).list_ids)
    where = patterns.to_where_clause()
    sql = statement("indexes/stats", conditions=where.to_sql())
    rows = await database.fetch(sql, *where.parameters, custom_plan=patterns.needs_custom_plan)
    return pb.ListIndexStatsResponse(index_stats=map(_index_stats, rows))


def _index_stats(row: asyncpg.Record) -> pb.IndexStats:
    if row["unknown"]:
        raise errors.Internal("invalid split state")
    # Quickwit requires all three submessages, even if they are zero.
    return pb.IndexStats(
        index_uid=ids.index_uid_message(row["index_uid"]),
        staged=pb.SplitStats(num_splits=row["staged"], total_size_bytes=row["staged_bytes"]),
        published=pb.SplitStats(
            num_splits=row["published"], total_size_bytes=row["published_bytes"]
        ),
        marked_for_deletion=pb.SplitStats(
            num_splits=row["marked"], total_size_bytes=row["marked_bytes"]
        ),
    )
