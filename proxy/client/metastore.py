"""The client that people use: reads in the metastore's own terms, and one address is enough.

::

    async with MetastoreClient("primary:7281") as metastore:
        for index in await metastore.list_indexes("logs-*"):
            async for split in metastore.list_splits(index.uid, states=["Published"]):
                print(index.id, split.split_id, split.num_docs)
"""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Iterable, Sequence
from datetime import datetime
from typing import Any, Final, Literal, Unpack

import msgspec

from proxy.client.client import Client
from proxy.client.methods import CallOptions
from proxy.client.models import (
    DeleteTask,
    Index,
    IndexTemplate,
    Listing,
    Source,
    Split,
    SplitState,
    decompress,
    read,
    read_list,
)
from proxy.client.responses import ResponseInfo, ResponseStream
from proxy.ids import index_uid_message, index_uid_text
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.routing.backends import BackendStatus

Time = int | datetime
SortBy = Literal["IndexUid", "Staleness", "MaturityTimestamp"]

_ANY: Final = {"start": "Unbounded", "end": "Unbounded"}


class MetastoreClient(Client):
    """Reads a metastore: from replicas where it can, else from the primary.

    `nodes` are the gRPC addresses of one or more nodes in any role, `host:port` or
    `dns:///name:port`. A router takes all calls. From any other node the client finds the primary
    and the replicas, and follows them when they change. Quickwit's own metastore nodes do not say
    what they are, and are taken for primaries. `ValueError` for a malformed address.

    With `allow_writes=True` the RPCs that write can be called, too; a write is sent to the primary,
    once. Failed calls raise a `MetastoreError`, which says who answered.
    """

    async def primary(self, timeout: float = 10.0) -> BackendStatus:
        """Return the node that takes writes now: its `node_id`, `address`, `zone` and so on.

        Waits for one up to `timeout` seconds; then `Unavailable` says why there is none. ::

            print((await metastore.primary()).address)
        """
        while (primary := self._pool.primary()) is None:
            await self.wait_until(lambda _: self._pool.primary() is not None, timeout)
        return primary

    async def list_indexes(self, *patterns: str, **options: Unpack[CallOptions]) -> Listing[Index]:
        """Return the indexes whose ID matches one of `patterns`; without patterns all of them.

        `*` stands for any text, and a pattern after `-` excludes. For `options` see `CallOptions`.
        ::

            await metastore.list_indexes("logs-*", "-logs-test-*", max_lag=5.0)
        """
        request = pb.ListIndexesMetadataRequest(index_id_patterns=patterns or ("*",))
        answer = await self.rpc.list_indexes_metadata(request, **options)
        found = answer.message
        text = decompress(found.indexes_metadata_json_zstd) or found.indexes_metadata_json_opt
        return read_list(Index, text, answer.info)

    async def get_index(self, index: str, **options: Unpack[CallOptions]) -> Index:
        """Return the index with this ID or UID. `NotFound` when there is none.

        ::

            index = await metastore.get_index("hdfs-logs")
            print(index.uri, index.json["index_config"]["doc_mapping"])
        """
        uid = index_uid_message(index) if ":" in index else None
        request = pb.IndexMetadataRequest(index_id=None if uid else index, index_uid=uid)
        answer = await self.rpc.index_metadata(request, **options)
        return read(Index, answer.message.index_metadata_serialized_json.encode(), answer.info)

    def list_splits(
        self,
        index: str | None = None,
        *,
        states: Iterable[SplitState] = (),
        time_range: tuple[Time | None, Time | None] = (None, None),
        tags: Iterable[str] = (),
        node_id: str | None = None,
        limit: int | None = None,
        sort_by: SortBy | None = None,
        **options: Unpack[CallOptions],
    ) -> ResponseStream[Split]:
        """Return the splits that meet all conditions, as they arrive, from one snapshot.

        index        ID or UID; an ID costs one more read, and is `NotFound` when there is no such
                     index. None for all indexes
        states       any of `Staged`, `Published`, `MarkedForDeletion`; without states all of them
        time_range   splits with documents from `start` on and before `end`, Unix seconds or
                     datetimes; None for no bound. Splits without timestamps are always included
        tags         all of these, such as `tenant:7`
        node_id      the indexer that made the split
        limit        so many splits at most
        sort_by      `IndexUid` (then split ID), `Staleness` (the least delete opstamp first) or
                     `MaturityTimestamp`; None for no order

        ::

            async for split in metastore.list_splits("hdfs-logs", states=["Published"], limit=10):
                print(split.split_id, split.num_docs)
        """
        query = split_query(states, time_range, tags, node_id=node_id, limit=limit, sort_by=sort_by)
        return ResponseStream(self._list_splits(index, query, options))

    async def _list_splits(
        self, index: str | None, query: dict[str, Any], options: CallOptions
    ) -> AsyncGenerator[tuple[Split | None, ResponseInfo], None]:
        if index is not None:
            query["index_uids"] = [await self._uid(index, options)]
        request = pb.ListSplitsRequest(query_json=msgspec.json.encode(query).decode())
        async with self.rpc.stream("ListSplits", request, **options) as messages:
            async for message in messages:
                if served := messages.info:
                    for split in read_list(Split, message.splits_serialized_json, served):
                        yield split, served
            if served := messages.info:
                yield None, served

    async def list_sources(self, index: str, **options: Unpack[CallOptions]) -> Listing[Source]:
        """Return the sources of the index with this ID or UID. `NotFound` without the index.

        ::

            enabled = [s.source_id for s in await metastore.list_sources("hdfs-logs") if s.enabled]
        """
        return (await self.get_index(index, **options)).sources

    async def list_delete_tasks(
        self, index: str, *, after_opstamp: int = 0, **options: Unpack[CallOptions]
    ) -> Listing[DeleteTask]:
        """Return the delete tasks of an index, by ID or UID, with an opstamp above that one.

        They come from the primary unless `allow_replica=True`. ::

            tasks = await metastore.list_delete_tasks("hdfs-logs", allow_replica=True)
        """
        uid = index_uid_message(await self._uid(index, options))
        request = pb.ListDeleteTasksRequest(index_uid=uid, opstamp_start=after_opstamp)
        answer = await self.rpc.call("ListDeleteTasks", request, **options)
        tasks = [_describe(task) for task in answer.message.delete_tasks]
        return read_list(DeleteTask, msgspec.json.encode(tasks), answer.info)

    async def list_index_templates(self, **options: Unpack[CallOptions]) -> Listing[IndexTemplate]:
        """Return all index templates. They come from the primary unless `allow_replica=True`.

        ::

            templates = await metastore.list_index_templates()
        """
        answer = await self.rpc.call(
            "ListIndexTemplates", pb.ListIndexTemplatesRequest(), **options
        )
        text = ",".join(answer.message.index_templates_json)
        return read_list(IndexTemplate, f"[{text}]", answer.info)

    async def _uid(self, index: str, options: CallOptions) -> str:
        return index if ":" in index else (await self.get_index(index, **options)).uid


def split_query(
    states: Iterable[str] = (),
    time_range: Sequence[Time | None] = (None, None),
    tags: Iterable[str] = (),
    **filters: Any,
) -> dict[str, Any]:
    """Return the JSON document of a query for splits; see `MetastoreClient.list_splits`."""
    start, end = time_range
    bounds = {
        "start": "Unbounded" if start is None else {"Included": math.floor(_seconds(start))},
        "end": "Unbounded" if end is None else {"Excluded": math.ceil(_seconds(end))},
    }
    all_tags = [{"Tag": {"is_present": True, "tag": tag}} for tag in tags]
    filters["tags"] = {"And": all_tags} if all_tags else None
    # Quickwit's nodes require these keys, also where they select everything.
    required = {
        "split_states": list(states),
        "time_range": bounds,
        "delete_opstamp": _ANY,
        "update_timestamp": _ANY,
        "create_timestamp": _ANY,
        "mature": "Unbounded",
        "sort_by": "None",
    }
    return required | {key: value for key, value in filters.items() if value is not None}


def _seconds(time: Time) -> float:
    return time.timestamp() if isinstance(time, datetime) else time


def _describe(task: pb.DeleteTask) -> dict[str, Any]:
    """Return a delete task as a document."""
    query = task.delete_query
    return {
        "opstamp": task.opstamp,
        "create_timestamp": task.create_timestamp,
        "index_uid": index_uid_text(query.index_uid),
        "start_timestamp": query.start_timestamp if query.HasField("start_timestamp") else None,
        "end_timestamp": query.end_timestamp if query.HasField("end_timestamp") else None,
        "query_ast": msgspec.Raw(query.query_ast.encode()),
    }
