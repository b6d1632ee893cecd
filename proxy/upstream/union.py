"""Presents the databases in `proxy.databases` as one read-only metastore.

Quickwit keys a search by index UID, so indexes that share an ID are searched together. A metastore
cannot mark a result as partial, so a call covers every database that it needs, or fails.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any, Final

import msgspec
from google.protobuf.message import Message

from proxy import errors
from proxy.client.client_call import GetRivals
from proxy.metastore import documents, index_reads
from proxy.metastore.index_reads import IndexReader
from proxy.metastore.parquet_splits import decode_list_query
from proxy.metastore.requests import reject_unknown_fields
from proxy.metastore.split_query import ListSplitsQuery, decode_query
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.routing.ranking import Candidate
from proxy.routing.requirements import Requirements
from proxy.server.server_call import (
    Origin,
    ResponseMessages,
    ServerCall,
    StartedResponse,
    start_response,
)
from proxy.upstream.union_indexes import UnionIndexReader
from proxy.upstream.union_parts import OutrankedError, UnionParts, database_failure
from proxy.upstream.upstream import Upstream


class Union:
    """The `LocalData` of a search-only node with `proxy.databases`."""

    def __init__(self, upstreams: Sequence[Upstream]) -> None:
        self._upstreams = upstreams

    def handle(self, call: ServerCall) -> ResponseMessages:
        """Reject a call that needs a primary node, as any of the databases would."""
        return self._upstreams[0].handle(call)

    def prepare_read(self, call: ServerCall, requirements: Requirements) -> UnionRead:
        """Return the state of a read, without starting it.

        Raises:
            InvalidArgument: Searchers do not use this RPC.
        """
        if call.method.name not in _HANDLERS:
            raise errors.InvalidArgument(
                f"{call.method.name} is not available on a node with `proxy.databases`, which "
                "serves only index metadata and splits: send it to the cluster that owns the index"
            )
        return UnionRead(self._upstreams, call, requirements)


class UnionRead:
    """A `LocalRead` of several databases. It ranks as low as the worst one that it needs.

    Attributes:
        error: Why the latest attempt gave up. It names the database.
    """

    def __init__(
        self, upstreams: Sequence[Upstream], call: ServerCall, requirements: Requirements
    ) -> None:
        self.error: errors.MetastoreError | None = None
        self._call = call
        self._new_parts = partial(UnionParts, upstreams, call, requirements)
        self._parts = self._new_parts(tuple)
        self._outranked: OutrankedError | None = None

    @property
    def requirements(self) -> Requirements:
        """The call's requirements, including the databases that it has turned out to need."""
        return self._parts.requirements

    @property
    def origin(self) -> Origin:
        """The origin of the oldest data that the response depends on."""
        if self._outranked is not None:
            return self._outranked.read.origin
        return Origin.combine(self._parts.origins)

    def candidates(self) -> list[Candidate]:
        """Return the remaining candidates of the database that made the latest attempt give up."""
        return [] if self._outranked is None else self._outranked.read.candidates()

    async def start(self, get_rivals: GetRivals) -> StartedResponse[bytes] | None:
        """Start a response, or return None once a rival outranks one of the needed databases."""
        request = self._call.decode_request()
        reject_unknown_fields(request)
        self._parts = self._new_parts(get_rivals)
        self._outranked = None
        try:
            return await start_response(_HANDLERS[self._call.method.name](self._parts, request))
        except OutrankedError as outranked:
            self._outranked = outranked.with_traceback(None)
            self.error = self.explain()
            return None

    def explain(self) -> errors.MetastoreError:
        """Return a retryable error that names the database which could not serve the call."""
        if self._outranked is None:
            return errors.Unavailable("no database can serve the request")
        read = self._outranked.read
        return database_failure(self._outranked.upstream, read.error or read.explain())

    def record_outcome(self) -> None:
        """Do nothing, because each database's read has recorded its own outcome."""


async def _read_indexes(
    handler: Callable[[IndexReader, Any], Awaitable[Message]], parts: UnionParts, request: Message
) -> ResponseMessages:
    response = await handler(UnionIndexReader(parts), request)
    yield response.SerializeToString()


async def _list_splits(parts: UnionParts, request: pb.ListSplitsRequest) -> ResponseMessages:
    """Concatenate the splits of the databases that have a requested index, one snapshot each."""
    query = decode_query(request)
    located = await parts.locate(query.index_uids)
    if len(located) > 1 and _is_sorted_or_paged(query):
        names = ", ".join(f"`{upstream.name}`" for upstream in located)
        raise errors.InvalidArgument(
            "`sort_by`, `limit`, `offset` and `after_split` require all indexes to be in one "
            f"database, but they are in {names}: set `index_uids` to the indexes of one of them"
        )
    requests = (
        (upstream, request if uids == query.index_uids else _with_index_uids(request, uids))
        for upstream, uids in located.items()
    )
    async with aclosing(parts.concatenate(requests)) as messages:
        async for message in messages:
            yield message


def _is_sorted_or_paged(query: ListSplitsQuery) -> bool:
    paging = (query.limit, query.offset, query.after_split)
    return query.sort_by != "None" or any(value is not None for value in paging)


def _with_index_uids(request: pb.ListSplitsRequest, index_uids: list[str]) -> pb.ListSplitsRequest:
    fields = msgspec.json.decode(request.query_json, type=dict[str, msgspec.Raw])
    return pb.ListSplitsRequest(query_json=documents.encode({**fields, "index_uids": index_uids}))


async def _list_parquet_splits(
    parts: UnionParts, request: pb.ListMetricsSplitsRequest | pb.ListSketchSplitsRequest
) -> ResponseMessages:
    """List the metrics or sketch splits of one index. An unknown index has none."""
    message = None
    for upstream in await parts.locate([decode_list_query(request).index_uid]):
        message, rest = await parts.start_request(upstream, request)
        await rest.aclose()
    yield message or b""


_HANDLERS: Final[dict[str, Callable[[UnionParts, Any], ResponseMessages]]] = {
    "IndexMetadata": partial(_read_indexes, index_reads.index_metadata),
    "IndexesMetadata": partial(_read_indexes, index_reads.indexes_metadata),
    "ListIndexesMetadata": partial(_read_indexes, index_reads.list_indexes_metadata),
    "ListSplits": _list_splits,
    "ListMetricsSplits": _list_parquet_splits,
    "ListSketchSplits": _list_parquet_splits,
}
