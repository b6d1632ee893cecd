"""The splits of metrics and of sketches: two tables with one behaviour.

Facts: a split ID is unique over its whole table. Staging takes the index UID from inside each
metadata document, and commits what it could stage before it reports the rest. Marking, deleting and
listing do not check that the index exists. A trigger stamps the publish time of a split that
becomes published. Lists are ordered by split ID.
"""

from __future__ import annotations

from typing import Final, get_args

import asyncpg
from google.protobuf.message import Message

from proxy import errors
from proxy.metastore import documents
from proxy.metastore.parquet_documents import (
    METADATA_STRUCT,
    QUERY_STRUCT,
    ListParquetSplitsQuery,
    ParquetSplitMetadata,
)
from proxy.metastore.publish import publishing
from proxy.metastore.requests import required_index_uid, statement
from proxy.metastore.split_query import SplitState
from proxy.metastore.splits import change, delete
from proxy.postgres.pool import Database
from proxy.proto.quickwit import metastore_pb2 as pb

_StageRequest = pb.StageMetricsSplitsRequest | pb.StageSketchSplitsRequest
_PublishRequest = pb.PublishMetricsSplitsRequest | pb.PublishSketchSplitsRequest
_ListRequest = pb.ListMetricsSplitsRequest | pb.ListSketchSplitsRequest
_ListResponse = pb.ListMetricsSplitsResponse | pb.ListSketchSplitsResponse
_MarkRequest = pb.MarkMetricsSplitsForDeletionRequest | pb.MarkSketchSplitsForDeletionRequest
_DeleteRequest = pb.DeleteMetricsSplitsRequest | pb.DeleteSketchSplitsRequest

_STATES: Final = get_args(SplitState)


def _table(request: Message) -> str:
    return "sketch_splits" if "Sketch" in type(request).__name__ else "metrics_splits"


async def stage_splits(db: Database, request: _StageRequest) -> None:
    """Insert splits, or overwrite those that are still staged.

    `FailedPrecondition` with the splits in another state; the others are staged all the same.
    `NotFound(Index)` when a document is of an unknown index: then nothing is staged.
    """
    required_index_uid(request)
    rows = []
    for text in request.splits_metadata_json:
        split = documents.decode(text, ParquetSplitMetadata, METADATA_STRUCT)
        rows.append(split.row(documents.decode(text, documents.Fields, METADATA_STRUCT)))
    if not rows:
        return
    # Committed before the refusal: what could be staged stays staged.
    sql = statement("parquet/stage", _table(request))
    written = {split_id for (split_id,) in await db.fetch(sql, documents.encode(rows))}
    refused = [row["split_id"] for row in rows if row["split_id"] not in written]
    if refused:
        raise errors.FailedPrecondition(
            errors.splits(refused), "splits are not in the Staged state"
        )


async def publish_splits(db: Database, request: _PublishRequest) -> None:
    """Publish staged splits, mark those that they replace, and advance a checkpoint: all or none.

    Errors of `publishing`, then `NotFound(Splits)` unless every staged ID is staged, and named
    once; `FailedPrecondition` unless every replaced ID is published.
    """
    staged, replaced = request.staged_split_ids, request.replaced_split_ids
    async with publishing(db, request, statement("parquet/publish", _table(request))) as counts:
        if counts["published"] != len(staged):
            raise errors.NotFound(errors.splits(staged))
        if counts["marked"] != len(replaced):
            raise errors.FailedPrecondition(
                errors.splits(replaced),
                f"expected to mark {len(replaced)} splits for deletion, but only "
                f"{counts['marked']} were in Published state",
            )


async def list_splits(db: Database, request: _ListRequest) -> _ListResponse:
    """Return the splits that satisfy a query, by split ID, in one answer."""
    # Required, yet the index that counts is the one inside the query.
    required_index_uid(request)
    query = documents.decode(request.query_json, ListParquetSplitsQuery, QUERY_STRUCT)
    where = query.conditions()
    table = _table(request)
    sql = statement("parquet/list", table).replace(":conditions", " AND ".join(where.texts))
    if query.limit is not None:
        sql += f"LIMIT {where.bind(query.limit)}"
    texts = [_record(table, row) for row in await db.fetch(sql, *where.values)]
    if isinstance(request, pb.ListSketchSplitsRequest):
        return pb.ListSketchSplitsResponse(splits_serialized_json=texts)
    return pb.ListMetricsSplitsResponse(splits_serialized_json=texts)


def _record(table: str, row: asyncpg.Record) -> str:
    """Return the JSON of a listed split: its state, update time and stored metadata."""
    split_id, state, updated, metadata = row
    try:
        documents.decode(metadata, ParquetSplitMetadata, METADATA_STRUCT)
    except errors.JsonDeserializeError as error:
        family = table.removesuffix("_splits")
        raise errors.Internal(
            f"failed to deserialize {family} split '{split_id}'", str(error)
        ) from error
    state = state if state in _STATES else "Staged"
    return f'{{"state":"{state}","update_timestamp":{updated},"metadata":{metadata}}}'


async def mark_splits_for_deletion(db: Database, request: _MarkRequest) -> None:
    """Mark staged and published splits for deletion; other IDs do not matter."""
    sql = statement("splits/mark", _table(request))
    await change(db, sql, required_index_uid(request), request.split_ids)


async def delete_splits(db: Database, request: _DeleteRequest) -> None:
    """Delete marked splits. `FailedPrecondition`, and none deleted, if one is in use."""
    await delete(db, _table(request), required_index_uid(request), request.split_ids)
