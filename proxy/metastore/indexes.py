"""Index RPCs: create, update and delete indexes, and their statistics."""

from __future__ import annotations

import time

import asyncpg

from proxy import errors, ids
from proxy.metastore import documents, index_config, sources
from proxy.metastore.index_metadata import CURRENT_VERSION, lock
from proxy.metastore.index_patterns import IndexPatterns
from proxy.metastore.requests import index_id_of, required_index_uid, statement
from proxy.postgres.pool import Database
from proxy.proto.quickwit import metastore_pb2 as pb


async def create_index(db: Database, request: pb.CreateIndexRequest) -> pb.CreateIndexResponse:
    """Create an index with its first sources, under a UID that the server chooses.

    Send what Quickwit's REST API sends: options are not checked here, and one that Quickwit cannot
    parse breaks every listing on every node. `JsonDeserializeError` for a config that lacks what
    the metastore relies on, `AlreadyExists` for an index ID in use and for a source named twice.
    """
    index_id, config = index_config.decode_new(request.index_config_json)
    index_uid = f"{index_id}:{ids.new_ulid()}"
    configs = {}
    for text in request.source_configs_json:
        source_id, source = sources.decode_new(text)
        if source_id in configs:
            raise errors.AlreadyExists(errors.source(index_id, source_id))
        configs[source_id] = source
    metadata = documents.encode(
        {
            "version": CURRENT_VERSION,
            "index_uid": index_uid,
            "index_config": config,
            "checkpoint": {source_id: {} for source_id in configs},
            "create_timestamp": int(time.time()),
            "sources": list(configs.values()),
        }
    )
    if await db.fetchval(statement("indexes/create"), index_uid, index_id, metadata) is None:
        raise errors.AlreadyExists(errors.index(index_id))
    return pb.CreateIndexResponse(
        index_uid=ids.index_uid_message(index_uid), index_metadata_json=metadata
    )


async def update_index(db: Database, request: pb.UpdateIndexRequest) -> pb.IndexMetadataResponse:
    """Replace the settings and the doc mapping of an index, and return its metadata.

    `NotFound`, `JsonDeserializeError`, or `InvalidArgument` if the doc mapping cannot follow the
    current one. Nothing is written when nothing differs.
    """
    index_uid = required_index_uid(request)
    update = index_config.decode_update(request)
    async with lock(db, index_uid) as (_, index):
        index_config.apply_update(index.config, update)
    return pb.IndexMetadataResponse(index_metadata_serialized_json=index.to_json())


async def delete_index(db: Database, request: pb.DeleteIndexRequest) -> None:
    """Delete one incarnation of an index with its splits, shards and delete tasks.

    `NotFound` if it does not exist, so a repeated call fails. `Db` while metrics splits are left:
    their foreign key does not cascade.
    """
    index_uid = required_index_uid(request)
    if await db.fetchval(statement("indexes/delete"), index_uid) is None:
        raise errors.NotFound(errors.index(index_id_of(index_uid)))


async def list_index_stats(
    db: Database, request: pb.ListIndexStatsRequest
) -> pb.ListIndexStatsResponse:
    """Return number and size of splits by state for all indexes that match the patterns.

    An index without splits appears with zeros. `Internal` for bad patterns.
    """
    patterns = IndexPatterns.parse(request.index_id_patterns, "list_index_stats")
    wanted, arguments = patterns.to_sql()
    sql = statement("indexes/stats").replace(":wanted", wanted)
    rows = await db.fetch(sql, *arguments)
    return pb.ListIndexStatsResponse(index_stats=map(_index_stats, rows))


def _index_stats(row: asyncpg.Record) -> pb.IndexStats:
    if row["unknown"]:
        raise errors.Internal("invalid split state")
    # Clients rely on all three parts being present, zero or not.
    staged, published, marked = (
        pb.SplitStats(num_splits=row[state], total_size_bytes=row[f"{state}_bytes"])
        for state in ("staged", "published", "marked")
    )
    uid = ids.index_uid_message(row["index_uid"])
    return pb.IndexStats(
        index_uid=uid, staged=staged, published=published, marked_for_deletion=marked
    )
