"""The RPCs for metrics and sketch splits, which use separate tables but behave identically.

Split IDs are unique across a whole table, not just within an index. Marking, deleting and listing
do not check that the index exists.
"""

from __future__ import annotations

from typing import Final, TypeAlias, get_args

import asyncpg

from proxy import errors
from proxy.metastore import documents
from proxy.metastore.batches import DocumentQuery, fetch_all
from proxy.metastore.ingest_queues import GapListener
from proxy.metastore.parquet_documents import (
    METADATA_STRUCT_NAME,
    QUERY_STRUCT_NAME,
    ListParquetSplitsQuery,
    ParquetSplitMetadata,
)
from proxy.metastore.publish import publish_transaction
from proxy.metastore.requests import required_index_uid
from proxy.metastore.split_query import SplitState
from proxy.metastore.splits import SplitTable, delete_marked, mark_in_use
from proxy.metastore.statements import statement
from proxy.postgres import QueryRunner
from proxy.proto.quickwit import metastore_pb2 as pb

_StageRequest: TypeAlias = pb.StageMetricsSplitsRequest | pb.StageSketchSplitsRequest
_PublishRequest: TypeAlias = pb.PublishMetricsSplitsRequest | pb.PublishSketchSplitsRequest
_ListRequest: TypeAlias = pb.ListMetricsSplitsRequest | pb.ListSketchSplitsRequest
_ListResponse: TypeAlias = pb.ListMetricsSplitsResponse | pb.ListSketchSplitsResponse
_MarkRequest: TypeAlias = (
    pb.MarkMetricsSplitsForDeletionRequest | pb.MarkSketchSplitsForDeletionRequest
)
_DeleteRequest: TypeAlias = pb.DeleteMetricsSplitsRequest | pb.DeleteSketchSplitsRequest

_STATES: Final = get_args(SplitState)


async def stage_splits(table: SplitTable, database: QueryRunner, request: _StageRequest) -> None:
    """Insert splits as staged, overwriting any that are already staged.

    Each split belongs to the index named in its document, not the one in the request.

    Raises:
        FailedPrecondition: Some splits are in another state. The rest are staged anyway.
        NotFound: A document names an unknown index. Nothing is staged.
    """
    required_index_uid(request)
    split_ids = []
    rows = []
    for text in request.splits_metadata_json:
        split = documents.decode(text, ParquetSplitMetadata, METADATA_STRUCT_NAME)
        split_ids.append(split.split_id)
        fields = documents.decode(text, documents.Fields, METADATA_STRUCT_NAME)
        rows.append(split.to_columns(fields))
    if not rows:
        return
    sql = statement("parquet/stage", table=table)
    written = {row["split_id"] for row in await database.fetch(sql, documents.encode(rows))}
    rejected = [split_id for split_id in split_ids if split_id not in written]
    if rejected:
        raise errors.FailedPrecondition(
            errors.splits(rejected), "splits are not in the Staged state"
        )


async def publish_splits(
    table: SplitTable, database: QueryRunner, request: _PublishRequest, *, on_gap: GapListener
) -> None:
    """Atomically publish staged splits, mark the splits they replace, and advance a checkpoint.

    Errors from `publish_transaction` take precedence over those below.

    Raises:
        NotFound: A new split is not staged, or is listed twice.
        FailedPrecondition: A replaced split is not published.
    """
    staged = request.staged_split_ids
    replaced = request.replaced_split_ids
    async with publish_transaction(
        database, request, "parquet/publish", on_gap, table=table
    ) as counts:
        if counts["published"] != len(staged):
            raise errors.NotFound(errors.splits(staged))
        if counts["marked"] != len(replaced):
            raise errors.FailedPrecondition(
                errors.splits(replaced),
                f"expected to mark {len(replaced)} splits for deletion, but only "
                f"{counts['marked']} were in Published state",
            )


def decode_list_query(request: _ListRequest) -> ListParquetSplitsQuery:
    """Validate a ListMetricsSplits or ListSketchSplits request, and return its query."""
    # The field is required, although the index UID in the query is the one that is used.
    required_index_uid(request)
    return documents.decode_strict(request.query_json, ListParquetSplitsQuery, QUERY_STRUCT_NAME)


async def list_splits(
    table: SplitTable, database: QueryRunner, request: _ListRequest, *, max_message_size: int
) -> _ListResponse:
    """List the splits that match a query, in ID order."""
    query = decode_list_query(request)
    where = query.to_where_clause()
    limit = "ALL" if query.limit is None else where.bind(query.limit)
    select = DocumentQuery(
        sql=statement("parquet/list", table=table, conditions=where.to_sql(), limit=limit),
        parameters=where.parameters,
        columns="split_id, split_state, update_timestamp",
        document="split_metadata_json",
    )
    splits = [
        _render_split(table, row) for row in await fetch_all(database, select, max_message_size)
    ]
    if table is SplitTable.SKETCHES:
        return pb.ListSketchSplitsResponse(splits_serialized_json=splits)
    return pb.ListMetricsSplitsResponse(splits_serialized_json=splits)


def _render_split(table: SplitTable, row: asyncpg.Record) -> str:
    """Render a row as JSON. The document is nested, so its keys cannot shadow the columns."""
    split_id = row["split_id"]
    metadata = row["document"]
    try:
        documents.decode(metadata, ParquetSplitMetadata, METADATA_STRUCT_NAME)
    except errors.JsonDeserializeError as error:
        family = table.removesuffix("_splits")
        raise errors.Internal(
            f"failed to deserialize {family} split '{split_id}'", str(error)
        ) from error
    state = row["split_state"] if row["split_state"] in _STATES else "Staged"
    updated = row["update_timestamp"]
    return f'{{"state":"{state}","update_timestamp":{updated},"metadata":{metadata}}}'


async def mark_splits_for_deletion(
    table: SplitTable, database: QueryRunner, request: _MarkRequest
) -> None:
    """Mark splits for deletion, ignoring unknown and already marked ones."""
    await mark_in_use(database, table, required_index_uid(request), request.split_ids)


async def delete_splits(table: SplitTable, database: QueryRunner, request: _DeleteRequest) -> None:
    """Delete splits that are marked for deletion.

    Raises:
        FailedPrecondition: A split is staged or published. Nothing is deleted.
    """
    await delete_marked(database, table, required_index_uid(request), request.split_ids)
