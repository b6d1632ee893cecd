"""Shards: the pieces of a source's ingest queue, their position, publish token and state.

Facts: `update_timestamp` is stamped with this server's clock, not the database's. The column
`leader_id` is the ingester. A position that begins with `~` is the end of the shard: everything in
it is indexed. Every sub-message of a shard is present in an answer, also when empty.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Final

import asyncpg

from proxy import errors, ids
from proxy.metastore.requests import required_index_uid, statement
from proxy.postgres.pool import Database
from proxy.proto.quickwit import ingest_pb2
from proxy.proto.quickwit import metastore_pb2 as pb

_STATES: Final[dict[str, ingest_pb2.ShardState.ValueType]] = {
    "unspecified": ingest_pb2.SHARD_STATE_UNSPECIFIED,
    "open": ingest_pb2.SHARD_STATE_OPEN,
    "unavailable": ingest_pb2.SHARD_STATE_UNAVAILABLE,
    "closed": ingest_pb2.SHARD_STATE_CLOSED,
}
# The states that a list can be filtered by.
_FILTERS: Final = {number: name for name, number in _STATES.items() if number}

# Index UID, source, shard, ingester, doc mapping and publish token.
_NewShard = tuple[str, str, str, str, str | None, str | None]


async def open_shards(db: Database, request: pb.OpenShardsRequest) -> pb.OpenShardsResponse:
    """Open shards, or return them unchanged where they exist; answers keep the request's order.

    The request is checked whole before the first insert; then each shard is a statement of its own,
    and the earlier ones stay when a later one fails. `Db` for an unknown index or a missing
    `doc_mapping_uid`; `NotFound(Source)` when a shard vanishes between insert and read.
    """
    new = [
        _new_shard(subrequest, f"subrequests[{position}]")
        for position, subrequest in enumerate(request.subrequests)
    ]
    response = pb.OpenShardsResponse()
    if new:
        async with db.acquire() as connection:
            for subrequest, values in zip(request.subrequests, new, strict=True):
                shard = await _open(connection, values)
                response.subresponses.add(subrequest_id=subrequest.subrequest_id, open_shard=shard)
    return response


async def acquire_shards(
    db: Database, request: pb.AcquireShardsRequest
) -> pb.AcquireShardsResponse:
    """Give shards to a publish token; return those it got, by shard ID, as they are now.

    Shards that a newer token holds, and unknown ones, are left out. Neither the state nor the
    update time of a shard changes.
    """
    index_uid, shard_ids = required_index_uid(request), _shard_ids(request.shard_ids)
    sql = statement("shards/acquire")
    rows = await db.fetch(sql, index_uid, request.source_id, shard_ids, request.publish_token)
    return pb.AcquireShardsResponse(acquired_shards=map(_shard, rows))


async def delete_shards(db: Database, request: pb.DeleteShardsRequest) -> pb.DeleteShardsResponse:
    """Delete shards that are fully indexed, or all of them with `force`.

    Those that exist and are not fully indexed are `failures`; every other ID of the request, also
    an unknown one, is a success. A request without IDs gets an empty answer.
    """
    index_uid, shard_ids = required_index_uid(request), _shard_ids(request.shard_ids)
    if not shard_ids:
        return pb.DeleteShardsResponse()
    sql = statement("shards/delete")
    rows = await db.fetch(sql, index_uid, request.source_id, shard_ids, request.force)
    kept = {shard_id for (shard_id,) in rows}
    return pb.DeleteShardsResponse(
        index_uid=request.index_uid,
        source_id=request.source_id,
        successes=[_shard_id(text) for text in shard_ids if text not in kept],
        failures=[_shard_id(text) for text in dict.fromkeys(shard_ids) if text in kept],
    )


async def prune_shards(db: Database, request: pb.PruneShardsRequest) -> None:
    """Delete shards whose last update is more than `max_age_secs` ago, whatever their state.

    Then delete all but the `max_count` most recently updated. `interval_secs` is for the caller.
    """
    index_uid = required_index_uid(request)
    if request.HasField("max_age_secs"):
        oldest = time.time() - request.max_age_secs
        await db.execute(statement("shards/prune_age"), index_uid, request.source_id, oldest)
    if request.HasField("max_count"):
        sql = statement("shards/prune_count")
        await db.execute(sql, index_uid, request.source_id, request.max_count)


async def list_shards(db: Database, request: pb.ListShardsRequest) -> pb.ListShardsResponse:
    """Return an answer for each distinct (index, source) of the request, also without shards.

    An absent, unspecified or unknown state does not filter. Several subrequests for one source are
    merged. Shards are ordered by ID.
    """
    answers: dict[tuple[str, str], pb.ListShardsSubresponse] = {}
    wanted = []
    for position, subrequest in enumerate(request.subrequests):
        index_uid = _index_uid(subrequest, f"subrequests[{position}]")
        wanted.append((index_uid, subrequest.source_id, _FILTERS.get(subrequest.shard_state)))
        answers[index_uid, subrequest.source_id] = pb.ListShardsSubresponse(
            index_uid=subrequest.index_uid, source_id=subrequest.source_id
        )
    if wanted:
        columns = [list(column) for column in zip(*wanted, strict=True)]
        for row in await db.fetch(statement("shards/list"), *columns):
            answers[row["index_uid"], row["source_id"]].shards.append(_shard(row))
    return pb.ListShardsResponse(subresponses=answers.values())


def _new_shard(subrequest: pb.OpenShardSubrequest, path: str) -> _NewShard:
    """Return the values of `shards/open` but the time. `InvalidArgument` with the wrong field."""
    index_uid = _index_uid(subrequest, path)
    if not subrequest.HasField("shard_id"):
        raise errors.InvalidArgument(f"{path}: field `shard_id` is required")
    doc_mapping_uid = None
    # The database refuses a shard without one, as with Quickwit.
    if subrequest.HasField("doc_mapping_uid"):
        doc_mapping_uid = ids.ulid_from_wire(
            subrequest.doc_mapping_uid.doc_mapping_uid, f"{path}.doc_mapping_uid"
        )
    return (
        index_uid,
        subrequest.source_id,
        _text(subrequest.shard_id, f"{path}.shard_id"),
        subrequest.ingester_id,
        doc_mapping_uid,
        subrequest.publish_token if subrequest.HasField("publish_token") else None,
    )


async def _open(connection: asyncpg.Connection, new: _NewShard) -> ingest_pb2.Shard:
    row = await connection.fetchrow(statement("shards/open"), *new, time.time())
    if row is None:
        row = await connection.fetchrow(statement("shards/fetch"), *new[:3])
    if row is None:
        # Quickwit names the whole index UID here.
        raise errors.NotFound(errors.source(new[0], new[1]))
    return _shard(row)


def _index_uid(subrequest: pb.OpenShardSubrequest | pb.ListShardsSubrequest, path: str) -> str:
    try:
        return required_index_uid(subrequest)
    except errors.InvalidArgument as error:
        raise errors.InvalidArgument(f"{path}: {error.message}") from error


def _shard_ids(messages: Iterable[ingest_pb2.ShardId]) -> list[str]:
    return [_text(message, f"shard_ids[{n}]") for n, message in enumerate(messages)]


def _text(shard_id: ingest_pb2.ShardId, field: str) -> str:
    try:
        return shard_id.shard_id.decode()
    except UnicodeDecodeError as error:
        raise errors.InvalidArgument(f"field `{field}` must be UTF-8 text") from error


def _shard_id(text: str) -> ingest_pb2.ShardId:
    return ingest_pb2.ShardId(shard_id=text.encode())


def _shard(row: asyncpg.Record) -> ingest_pb2.Shard:
    position = row["publish_position_inclusive"].encode()
    return ingest_pb2.Shard(
        index_uid=ids.index_uid_message(row["index_uid"]),
        source_id=row["source_id"],
        shard_id=_shard_id(row["shard_id"]),
        ingester_id=row["leader_id"],
        shard_state=_STATES[row["shard_state"]],
        publish_position_inclusive=ingest_pb2.Position(position=position),
        publish_token=row["publish_token"],
        doc_mapping_uid=ids.doc_mapping_uid_message(row["doc_mapping_uid"]),
        update_timestamp=row["update_timestamp"],
    )
