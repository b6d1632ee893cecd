"""The RPCs for shards, the partitions of a source's ingest queue.

A shard is fully indexed once its position starts with `~`. The `leader_id` column holds its
ingester, and `update_timestamp` comes from the node's clock rather than the database's.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable
from typing import Final, NamedTuple

import asyncpg

from proxy import errors, ids
from proxy.metastore.requests import required_index_uid
from proxy.metastore.statements import statement
from proxy.postgres import QueryRunner
from proxy.proto.quickwit import ingest_pb2
from proxy.proto.quickwit import metastore_pb2 as pb

# After 0.9.0, an indexer's token is `<ULID of the indexing plan>-<node ID>`, so that a later plan
# has a greater token. All other tokens are unordered, including the bare ULIDs of 0.9.0's queue
# sources. Source: `PublishToken::resolve` in quickwit-proto. Also evaluated by PostgreSQL.
ORDERED_TOKEN: Final = re.compile(r"\A[0-7][0-9A-HJKMNP-TV-Z]{25}-[^/]+\Z")

_STATES: Final[dict[str, ingest_pb2.ShardState.ValueType]] = {
    "unspecified": ingest_pb2.SHARD_STATE_UNSPECIFIED,
    "open": ingest_pb2.SHARD_STATE_OPEN,
    "unavailable": ingest_pb2.SHARD_STATE_UNAVAILABLE,
    "closed": ingest_pb2.SHARD_STATE_CLOSED,
}
# ListShards can filter by any state except `unspecified`.
_STATE_FILTERS: Final = {number: name for name, number in _STATES.items() if number}


class _NewShard(NamedTuple):
    """A validated OpenShards subrequest, in the parameter order of `shards/open`."""

    index_uid: str
    source_id: str
    shard_id: str
    ingester_id: str
    follower_id: str | None
    doc_mapping_uid: str | None
    publish_token: str | None


async def open_shards(
    database: QueryRunner, request: pb.OpenShardsRequest
) -> pb.OpenShardsResponse:
    """Open shards and return them in request order. Existing shards are returned unchanged.

    The whole request is validated first. Each shard is then committed separately, so a failure does
    not undo the earlier ones.

    Raises:
        Db: The index does not exist, or `doc_mapping_uid` is missing.
        NotFound: An existing shard was deleted concurrently.
    """
    new_shards = [
        _parse_subrequest(subrequest, f"subrequests[{position}]")
        for position, subrequest in enumerate(request.subrequests)
    ]
    response = pb.OpenShardsResponse()
    for subrequest, new_shard in zip(request.subrequests, new_shards, strict=True):
        async with database.acquire() as connection:
            shard = await _open_shard(connection, new_shard)
        response.subresponses.add(subrequest_id=subrequest.subrequest_id, open_shard=shard)
    return response


async def acquire_shards(
    database: QueryRunner, request: pb.AcquireShardsRequest
) -> pb.AcquireShardsResponse:
    """Assign shards to a publish token, and return the acquired shards in ID order.

    Unknown shards are omitted, as are those held by a greater token if both tokens match
    `ORDERED_TOKEN`. States and timestamps are unchanged.
    """
    index_uid = required_index_uid(request)
    shard_ids = _decode_shard_ids(request.shard_ids)
    rows = await database.fetch(
        statement("shards/acquire"),
        index_uid,
        request.source_id,
        shard_ids,
        request.publish_token,
        ORDERED_TOKEN.pattern,
    )
    return pb.AcquireShardsResponse(acquired_shards=map(_shard_message, rows))


async def delete_shards(
    database: QueryRunner, request: pb.DeleteShardsRequest
) -> pb.DeleteShardsResponse:
    """Delete the requested shards if they are fully indexed, or unconditionally with `force`.

    Shards that remain are reported as failures. All other IDs, even unknown ones, are successes.
    """
    index_uid = required_index_uid(request)
    shard_ids = _decode_shard_ids(request.shard_ids)
    if not shard_ids:
        return pb.DeleteShardsResponse()
    sql = statement("shards/delete")
    rows = await database.fetch(sql, index_uid, request.source_id, shard_ids, request.force)
    retained = {row["shard_id"] for row in rows}
    return pb.DeleteShardsResponse(
        index_uid=request.index_uid,
        source_id=request.source_id,
        successes=[
            _shard_id_message(shard_id) for shard_id in shard_ids if shard_id not in retained
        ],
        failures=[
            _shard_id_message(shard_id)
            for shard_id in dict.fromkeys(shard_ids)
            if shard_id in retained
        ],
    )


async def prune_shards(database: QueryRunner, request: pb.PruneShardsRequest) -> None:
    """Delete shards older than `max_age_secs`, then all but the newest `max_count`.

    Age is measured from the last update, regardless of state. Only the caller uses `interval_secs`.
    """
    index_uid = required_index_uid(request)
    if request.HasField("max_age_secs"):
        cutoff = time.time() - request.max_age_secs
        await database.execute(statement("shards/prune_age"), index_uid, request.source_id, cutoff)
    if request.HasField("max_count"):
        sql = statement("shards/prune_count")
        await database.execute(sql, index_uid, request.source_id, request.max_count)


async def list_shards(
    database: QueryRunner, request: pb.ListShardsRequest
) -> pb.ListShardsResponse:
    """List shards in ID order, with one subresponse per distinct source, even if it is empty.

    Subrequests for the same source are merged. A missing or unspecified state disables the filter.

    Raises:
        Unsupported: A subrequest has an unknown state.
    """
    subresponses: dict[tuple[str, str], pb.ListShardsSubresponse] = {}
    index_uids = []
    source_ids = []
    states = []
    for position, subrequest in enumerate(request.subrequests):
        index_uid = _subrequest_index_uid(subrequest, f"subrequests[{position}]")
        if subrequest.shard_state not in _STATES.values():
            raise errors.Unsupported.unknown(
                f"value {subrequest.shard_state} of field `subrequests[{position}].shard_state`"
            )
        index_uids.append(index_uid)
        source_ids.append(subrequest.source_id)
        states.append(_STATE_FILTERS.get(subrequest.shard_state))
        subresponses[index_uid, subrequest.source_id] = pb.ListShardsSubresponse(
            index_uid=subrequest.index_uid, source_id=subrequest.source_id
        )
    if subresponses:
        for row in await database.fetch(statement("shards/list"), index_uids, source_ids, states):
            subresponses[row["index_uid"], row["source_id"]].shards.append(_shard_message(row))
    return pb.ListShardsResponse(subresponses=subresponses.values())


def _parse_subrequest(subrequest: pb.OpenShardSubrequest, path: str) -> _NewShard:
    """Validate a subrequest. `path` identifies it in error messages."""
    index_uid = _subrequest_index_uid(subrequest, path)
    if not subrequest.HasField("shard_id"):
        raise errors.InvalidArgument(f"{path}: field `shard_id` is required")
    doc_mapping_uid = None
    # As in Quickwit, a missing doc mapping UID is left for the database to reject.
    if subrequest.HasField("doc_mapping_uid"):
        doc_mapping_uid = ids.ulid_from_wire(
            subrequest.doc_mapping_uid.doc_mapping_uid, f"{path}.doc_mapping_uid"
        )
    return _NewShard(
        index_uid=index_uid,
        source_id=subrequest.source_id,
        shard_id=_decode_shard_id(subrequest.shard_id, f"{path}.shard_id"),
        ingester_id=subrequest.ingester_id,
        follower_id=subrequest.follower_id if subrequest.HasField("follower_id") else None,
        doc_mapping_uid=doc_mapping_uid,
        publish_token=subrequest.publish_token if subrequest.HasField("publish_token") else None,
    )


async def _open_shard(connection: asyncpg.Connection, shard: _NewShard) -> ingest_pb2.Shard:
    row = await connection.fetchrow(statement("shards/open"), *shard, time.time())
    if row is None:
        row = await connection.fetchrow(
            statement("shards/fetch"), shard.index_uid, shard.source_id, shard.shard_id
        )
    if row is None:
        # Quickwit reports the index UID here, not the ID.
        raise errors.NotFound(errors.source(shard.index_uid, shard.source_id))
    return _shard_message(row)


def _subrequest_index_uid(
    subrequest: pb.OpenShardSubrequest | pb.ListShardsSubrequest, path: str
) -> str:
    try:
        return required_index_uid(subrequest)
    except errors.InvalidArgument as error:
        raise errors.InvalidArgument(f"{path}: {error.message}") from error


def _decode_shard_ids(messages: Iterable[ingest_pb2.ShardId]) -> list[str]:
    return [
        _decode_shard_id(message, f"shard_ids[{position}]")
        for position, message in enumerate(messages)
    ]


def _decode_shard_id(shard_id: ingest_pb2.ShardId, field: str) -> str:
    try:
        return shard_id.shard_id.decode()
    except UnicodeDecodeError as error:
        raise errors.InvalidArgument(f"field `{field}` must be UTF-8 text") from error


def _shard_id_message(shard_id: str) -> ingest_pb2.ShardId:
    return ingest_pb2.ShardId(shard_id=shard_id.encode())


def _shard_message(row: asyncpg.Record) -> ingest_pb2.Shard:
    """Convert a row to a message. Quickwit requires every submessage, even if it is empty."""
    position = row["publish_position_inclusive"].encode()
    return ingest_pb2.Shard(
        index_uid=ids.index_uid_message(row["index_uid"]),
        source_id=row["source_id"],
        shard_id=_shard_id_message(row["shard_id"]),
        ingester_id=row["leader_id"],
        follower_id=row["follower_id"],
        shard_state=_STATES[row["shard_state"]],
        publish_position_inclusive=ingest_pb2.Position(position=position),
        publish_token=row["publish_token"],
        doc_mapping_uid=ids.doc_mapping_uid_message(row["doc_mapping_uid"]),
        update_timestamp=row["update_timestamp"],
    )
