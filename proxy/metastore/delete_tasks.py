"""Delete tasks: queries whose matches are to be removed from an index, numbered by opstamps.

Facts: opstamps come from one sequence of the database: strictly increasing, with gaps, from 1.
The query AST is opaque. Absent timestamps are left out of a stored query; old ones call the AST
`query`.
"""

from __future__ import annotations

from typing import Any, Final

import asyncpg
import msgspec

from proxy import ids
from proxy.errors import JsonDeserializeError
from proxy.metastore import documents
from proxy.metastore.requests import required_index_uid, statement
from proxy.metastore.split_query import I64_MAX
from proxy.postgres.pool import Database
from proxy.proto.quickwit import metastore_pb2 as pb

_STRUCT: Final = "DeleteQuery"


class _DeleteQuery(msgspec.Struct, omit_defaults=True):
    index_uid: str = ""
    start_timestamp: int | None = None
    end_timestamp: int | None = None
    query_ast: str | None = None
    query: str | None = None


async def last_delete_opstamp(
    db: Database, request: pb.LastDeleteOpstampRequest
) -> pb.LastDeleteOpstampResponse:
    """Return the highest opstamp of an index; 0 without tasks or for an unknown index."""
    index_uid = required_index_uid(request)
    opstamp = await db.fetchval(statement("delete_tasks/last_opstamp"), index_uid)
    return pb.LastDeleteOpstampResponse(last_delete_opstamp=opstamp)


async def create_delete_task(db: Database, request: pb.DeleteQuery) -> pb.DeleteTask:
    """Add a delete task; each call adds one. `NotFound` for an unknown index or incarnation."""
    index_uid = required_index_uid(request)
    query = _DeleteQuery(
        index_uid=index_uid,
        start_timestamp=request.start_timestamp if request.HasField("start_timestamp") else None,
        end_timestamp=request.end_timestamp if request.HasField("end_timestamp") else None,
        query_ast=request.query_ast,
    )
    sql = statement("delete_tasks/insert")
    row: Any = await db.fetchrow(sql, index_uid, documents.encode(query))
    return pb.DeleteTask(
        create_timestamp=row["create_timestamp"], opstamp=row["opstamp"], delete_query=request
    )


async def list_delete_tasks(
    db: Database, request: pb.ListDeleteTasksRequest
) -> pb.ListDeleteTasksResponse:
    """Return the tasks of an index after `opstamp_start`, by ascending opstamp.

    `JsonDeserializeError` when a stored query cannot be read.
    """
    index_uid = required_index_uid(request)
    sql = statement("delete_tasks/list")
    rows = await db.fetch(sql, index_uid, min(request.opstamp_start, I64_MAX))
    return pb.ListDeleteTasksResponse(delete_tasks=map(_task_message, rows))


def _task_message(row: asyncpg.Record) -> pb.DeleteTask:
    query = documents.decode(row["delete_query_json"], _DeleteQuery, _STRUCT)
    query_ast = query.query if query.query_ast is None else query.query_ast
    if query_ast is None:
        raise JsonDeserializeError(_STRUCT, "missing field `query_ast`")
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
