"""The RPCs for delete tasks, which are queries for documents to remove from an index.

Tasks are numbered by opstamps from a single database sequence, which starts at 1 and may have gaps.
"""

from __future__ import annotations

from typing import Final, cast

import asyncpg

from proxy import ids
from proxy.errors import JsonDeserializeError
from proxy.metastore import documents
from proxy.metastore.batches import DocumentQuery, fetch_all
from proxy.metastore.requests import required_index_uid
from proxy.metastore.statements import BIGINT_MAX, statement
from proxy.postgres import QueryRunner
from proxy.proto.quickwit import metastore_pb2 as pb

_STRUCT_NAME: Final = "DeleteQuery"


class _StoredDeleteQuery(documents.StrictStruct, omit_defaults=True):
    """A delete query as stored. The AST is opaque.

    Responses are protobuf messages, which cannot carry an unknown key. Dropping one could make
    Quickwit delete too many documents.
    """

    index_uid: str = ""
    start_timestamp: int | None = None
    end_timestamp: int | None = None
    query_ast: str | None = None
    # Written by old Quickwit versions. `query` is an alias of `query_ast`, and the rest are unused.
    query: str | None = None
    index_id: object = None
    search_fields: object = None


async def last_delete_opstamp(
    database: QueryRunner, request: pb.LastDeleteOpstampRequest
) -> pb.LastDeleteOpstampResponse:
    """Return an index's highest opstamp, or 0 if it has no tasks or does not exist."""
    index_uid = required_index_uid(request)
    opstamp = await database.fetchval(statement("delete_tasks/last_opstamp"), index_uid)
    return pb.LastDeleteOpstampResponse(last_delete_opstamp=cast("int", opstamp))


async def create_delete_task(database: QueryRunner, request: pb.DeleteQuery) -> pb.DeleteTask:
    """Create a delete task. The call is not idempotent.

    Raises:
        NotFound: The index does not exist.
    """
    index_uid = required_index_uid(request)
    query = _StoredDeleteQuery(
        index_uid=index_uid,
        start_timestamp=request.start_timestamp if request.HasField("start_timestamp") else None,
        end_timestamp=request.end_timestamp if request.HasField("end_timestamp") else None,
        query_ast=request.query_ast,
    )
    sql = statement("delete_tasks/insert")
    (row,) = await database.fetch(sql, index_uid, documents.encode(query))
    return pb.DeleteTask(
        create_timestamp=row["create_timestamp"], opstamp=row["opstamp"], delete_query=request
    )


async def list_delete_tasks(
    database: QueryRunner, request: pb.ListDeleteTasksRequest, *, max_message_size: int
) -> pb.ListDeleteTasksResponse:
    """List an index's delete tasks after `opstamp_start`, in opstamp order.

    Raises:
        JsonDeserializeError: A stored query is corrupt.
        Unsupported: A stored query has an unknown key.
    """
    query = DocumentQuery(
        sql=statement("delete_tasks/list"),
        parameters=[required_index_uid(request), min(request.opstamp_start, BIGINT_MAX)],
        columns="opstamp, create_timestamp, index_uid",
        document="delete_query_json",
    )
    rows = await fetch_all(database, query, max_message_size)
    return pb.ListDeleteTasksResponse(delete_tasks=map(_task_message, rows))


def _task_message(row: asyncpg.Record) -> pb.DeleteTask:
    query = documents.decode_strict(row["document"], _StoredDeleteQuery, _STRUCT_NAME)
    query_ast = query.query if query.query_ast is None else query.query_ast
    if query_ast is None:
        raise JsonDeserializeError(_STRUCT_NAME, "missing field `query_ast`")
    return pb.DeleteTask(
        create_timestamp=row["create_timestamp"],
        opstamp=row["opstamp"],
        delete_query=pb.DeleteQuery(
            index_uid=ids.index_uid_message(row["index_uid"]),
            start_timestamp=query.start_timestamp,
            end_timestamp=query.end_timestamp,
            query_ast=query_ast,
        ),
    )
