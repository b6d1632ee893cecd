"""The raw metastore RPCs, available as `MetastoreClient.rpc`."""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator
from contextlib import aclosing, closing
from dataclasses import replace
from functools import partial
from typing import Any, Final, Generic, Protocol, TypeVar, Unpack, cast

from google.protobuf.message import DecodeError, Message

from proxy import errors
from proxy.client.arguments import request_metadata
from proxy.client.client_call import ClientCall
from proxy.client.durations import Duration, to_seconds
from proxy.client.executor import CallExecutor
from proxy.client.failures import may_have_committed
from proxy.client.options import CallOptions
from proxy.client.responses import Response, ResponseInfo, ResponseStream
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.routing.consistency import ALLOW_REPLICA, Consistency, RequestHeaders, read_headers
from proxy.routing.ranking import LagLimits, lowest_limit
from proxy.routing.requirements import lag_limit_after_write, resolve_requirements
from proxy.rpcs import RPCS, Metadata, Rpc

Request_contra = TypeVar("Request_contra", bound=Message, contravariant=True)
Response_co = TypeVar("Response_co", bound=Message, covariant=True)

# No two RPCs share a request type.
_RPC_NAMES: Final = {(rpc.request_type, rpc.response_type): name for name, rpc in RPCS.items()}


class UnaryMethod(Protocol[Request_contra, Response_co]):
    """The signature of a unary RPC method."""

    async def __call__(
        self, request: Request_contra, **options: Unpack[CallOptions]
    ) -> Response[Response_co]:
        """Send `request` and return the response."""


class _Unary(Generic[Request_contra, Response_co]):
    """A descriptor that exposes `RpcClient.call` as a typed method for one RPC."""

    def __init__(self, request: type[Request_contra], response: type[Response_co]) -> None:
        self._rpc_name = _RPC_NAMES[request, response]

    def __get__(self, client: RpcClient, owner: type) -> UnaryMethod[Request_contra, Response_co]:
        method = partial(RpcClient.call, client, self._rpc_name)
        return cast("UnaryMethod[Request_contra, Response_co]", method)


class RpcClient:
    """One method per metastore RPC, using Quickwit's protobuf messages.

    A method has the name of its RPC in snake case, such as `publish_splits` for `PublishSplits`.
    Every method accepts `CallOptions` and raises `MetastoreError` if the call fails. To fill in a
    request's `index_uid`, call `index_uid_message(index.uid)`, after
    `from proxy.ids import index_uid_message`.

    Examples:
        ```python
        response = await metastore.rpc.index_metadata(IndexMetadataRequest(index_id="hdfs-logs"))
        print(response.served_by, response.message.index_metadata_serialized_json)
        ```
    """

    # Reads
    index_metadata = _Unary(pb.IndexMetadataRequest, pb.IndexMetadataResponse)
    indexes_metadata = _Unary(pb.IndexesMetadataRequest, pb.IndexesMetadataResponse)
    list_indexes_metadata = _Unary(pb.ListIndexesMetadataRequest, pb.ListIndexesMetadataResponse)
    list_index_stats = _Unary(pb.ListIndexStatsRequest, pb.ListIndexStatsResponse)
    list_stale_splits = _Unary(pb.ListStaleSplitsRequest, pb.ListSplitsResponse)
    last_delete_opstamp = _Unary(pb.LastDeleteOpstampRequest, pb.LastDeleteOpstampResponse)
    list_delete_tasks = _Unary(pb.ListDeleteTasksRequest, pb.ListDeleteTasksResponse)
    list_shards = _Unary(pb.ListShardsRequest, pb.ListShardsResponse)
    get_index_template = _Unary(pb.GetIndexTemplateRequest, pb.GetIndexTemplateResponse)
    find_index_template_matches = _Unary(
        pb.FindIndexTemplateMatchesRequest, pb.FindIndexTemplateMatchesResponse
    )
    list_index_templates = _Unary(pb.ListIndexTemplatesRequest, pb.ListIndexTemplatesResponse)
    list_metrics_splits = _Unary(pb.ListMetricsSplitsRequest, pb.ListMetricsSplitsResponse)
    list_sketch_splits = _Unary(pb.ListSketchSplitsRequest, pb.ListSketchSplitsResponse)

    # Writes
    create_index = _Unary(pb.CreateIndexRequest, pb.CreateIndexResponse)
    update_index = _Unary(pb.UpdateIndexRequest, pb.IndexMetadataResponse)
    delete_index = _Unary(pb.DeleteIndexRequest, pb.EmptyResponse)
    stage_splits = _Unary(pb.StageSplitsRequest, pb.EmptyResponse)
    publish_splits = _Unary(pb.PublishSplitsRequest, pb.EmptyResponse)
    mark_splits_for_deletion = _Unary(pb.MarkSplitsForDeletionRequest, pb.EmptyResponse)
    delete_splits = _Unary(pb.DeleteSplitsRequest, pb.EmptyResponse)
    update_splits_delete_opstamp = _Unary(
        pb.UpdateSplitsDeleteOpstampRequest, pb.UpdateSplitsDeleteOpstampResponse
    )
    add_source = _Unary(pb.AddSourceRequest, pb.EmptyResponse)
    update_source = _Unary(pb.UpdateSourceRequest, pb.EmptyResponse)
    toggle_source = _Unary(pb.ToggleSourceRequest, pb.EmptyResponse)
    delete_source = _Unary(pb.DeleteSourceRequest, pb.EmptyResponse)
    reset_source_checkpoint = _Unary(pb.ResetSourceCheckpointRequest, pb.EmptyResponse)
    create_delete_task = _Unary(pb.DeleteQuery, pb.DeleteTask)
    open_shards = _Unary(pb.OpenShardsRequest, pb.OpenShardsResponse)
    acquire_shards = _Unary(pb.AcquireShardsRequest, pb.AcquireShardsResponse)
    delete_shards = _Unary(pb.DeleteShardsRequest, pb.DeleteShardsResponse)
    prune_shards = _Unary(pb.PruneShardsRequest, pb.EmptyResponse)
    create_index_template = _Unary(pb.CreateIndexTemplateRequest, pb.EmptyResponse)
    delete_index_templates = _Unary(pb.DeleteIndexTemplatesRequest, pb.EmptyResponse)
    get_cluster_identity = _Unary(pb.GetClusterIdentityRequest, pb.GetClusterIdentityResponse)
    stage_metrics_splits = _Unary(pb.StageMetricsSplitsRequest, pb.EmptyResponse)
    publish_metrics_splits = _Unary(pb.PublishMetricsSplitsRequest, pb.EmptyResponse)
    mark_metrics_splits_for_deletion = _Unary(
        pb.MarkMetricsSplitsForDeletionRequest, pb.EmptyResponse
    )
    delete_metrics_splits = _Unary(pb.DeleteMetricsSplitsRequest, pb.EmptyResponse)
    stage_sketch_splits = _Unary(pb.StageSketchSplitsRequest, pb.EmptyResponse)
    publish_sketch_splits = _Unary(pb.PublishSketchSplitsRequest, pb.EmptyResponse)
    mark_sketch_splits_for_deletion = _Unary(
        pb.MarkSketchSplitsForDeletionRequest, pb.EmptyResponse
    )
    delete_sketch_splits = _Unary(pb.DeleteSketchSplitsRequest, pb.EmptyResponse)

    def __init__(
        self, executor: CallExecutor, consistency: Consistency, *, allow_writes: bool
    ) -> None:
        self._executor = executor
        self._consistency = consistency
        options = executor.options
        self._limits = LagLimits.from_settings(options.max_lag, serve_stale=options.serve_stale)
        # The monotonic time at which the latest write ended, if there was one.
        self._written_at: float | None = None
        self._allow_writes = allow_writes

    def list_splits(
        self, request: pb.ListSplitsRequest, **options: Unpack[CallOptions]
    ) -> ResponseStream[pb.ListSplitsResponse]:
        """Stream the splits that match a query, in batches.

        Unlike with `MetastoreClient.list_splits`, the timeout includes the time that you take to
        read them, and a stream that fails after its first megabyte raises `Unavailable`. The
        request has Quickwit's `ListSplitsQuery` as `query_json`, and each batch has a JSON array of
        splits as `splits_serialized_json`.
        """
        stream = self.stream("ListSplits", request, **options)
        return cast("ResponseStream[pb.ListSplitsResponse]", stream)

    async def call(
        self, rpc_name: str, request: Message, **options: Unpack[CallOptions]
    ) -> Response[Message]:
        """Call a unary RPC by name, such as `IndexMetadata`.

        Raises:
            ValueError: There is no such unary RPC.
            TypeError: `request` has the wrong type for the RPC.
        """
        rpc = _find_rpc(rpc_name, request, is_streaming=False)
        call = self._new_checked_call(rpc, request.SerializeToString(), options)
        counts_as_write = not rpc.is_read
        try:
            attempt = await self._executor.execute(call)
            message = _parse_message(await attempt.read() or b"", rpc, attempt.info)
            return Response(**vars(attempt.info), message=message)
        except errors.MetastoreError as error:
            error.may_have_committed = bool(call.attempted) and may_have_committed(rpc, error)
            if error.is_retryable:
                counts_as_write = False
            raise
        finally:
            # This includes a rejection such as `AlreadyExists`, which later reads must agree with.
            if counts_as_write:
                self._written_at = time.monotonic()

    def stream(
        self, rpc_name: str, request: Message, **options: Unpack[CallOptions]
    ) -> ResponseStream[Message]:
        """Call a streaming RPC by name. Arguments are validated as in `call`."""
        rpc = _find_rpc(rpc_name, request, is_streaming=True)
        return ResponseStream(self._execute_stream(rpc, request.SerializeToString(), options))

    async def spooled_splits(
        self, request: pb.ListSplitsRequest, options: CallOptions
    ) -> AsyncGenerator[tuple[str, ResponseInfo], None]:
        """Receive a whole list, then yield its batches as JSON arrays. There is at least one."""
        call = self._new_checked_call(RPCS["ListSplits"], request.SerializeToString(), options)
        call.is_spooled = True
        attempt = await self._executor.execute(call)
        with closing(attempt.spool):
            for message in attempt.spool.read():
                batch = _parse_message(message, call.rpc, attempt.info)
                yield cast("pb.ListSplitsResponse", batch).splits_serialized_json, attempt.info
        yield "[]", attempt.info

    def new_call(
        self,
        rpc: Rpc,
        request: bytes,
        *,
        timeout: Duration | None = None,
        metadata: Metadata = (),
        consistency: Consistency | None = None,
        max_lag: Duration | None = None,
        allow_replica: bool = False,
    ) -> ClientCall:
        """Prepare a serialized request for the executor.

        Raises:
            Forbidden: The RPC is a write, and the client is read-only.
            InvalidArgument: An option is invalid.
        """
        if not rpc.is_read and not self._allow_writes:
            raise errors.Forbidden(
                f"{rpc.name} is a write; create the client with `allow_writes=True`"
            )
        if timeout is not None:
            timeout = to_seconds("timeout", timeout)
        if max_lag is not None:
            max_lag = to_seconds("max_lag", max_lag)
        if allow_replica:
            metadata = (*metadata, (ALLOW_REPLICA, "true"))
        headers = read_headers(rpc, metadata)
        if max_lag is not None:
            headers = replace(headers, hard_limit=lowest_limit(headers.hard_limit, max_lag))
        if headers.consistency is None:
            headers = self._with_level(
                headers, _parse_consistency(consistency or self._consistency)
            )
        requirements = resolve_requirements(rpc, headers, self._limits)
        return ClientCall(rpc, request, requirements, metadata=metadata, timeout=timeout)

    def _new_checked_call(self, rpc: Rpc, request: bytes, options: CallOptions) -> ClientCall:
        """Like `new_call`, for metadata that comes from an application rather than from gRPC."""
        if unknown := options.keys() - CallOptions.__optional_keys__:
            raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
        checked: dict[str, Any] = {**options, "metadata": request_metadata(options.get("metadata"))}
        return self.new_call(rpc, request, **checked)

    def _with_level(self, headers: RequestHeaders, level: Consistency) -> RequestHeaders:
        if level is not Consistency.READ_YOUR_WRITES:
            return replace(headers, consistency=level)
        if self._written_at is None:
            return headers
        limit = lag_limit_after_write(time.monotonic() - self._written_at)
        return replace(
            headers, consistency=level, hard_limit=lowest_limit(headers.hard_limit, limit)
        )

    async def _execute_stream(
        self, rpc: Rpc, request: bytes, options: CallOptions
    ) -> AsyncGenerator[tuple[Message | None, ResponseInfo], None]:
        # The call is created here so that its timeout starts with the first read.
        attempt = await self._executor.execute(self._new_checked_call(rpc, request, options))
        async with aclosing(self._executor.read(attempt)) as messages:
            async for message in messages:
                yield _parse_message(message, rpc, attempt.info), attempt.info
        yield None, attempt.info


def _find_rpc(name: str, request: Message, *, is_streaming: bool) -> Rpc:
    rpc = RPCS.get(name)
    if rpc is None or rpc.is_streaming != is_streaming:
        kind = "streaming" if is_streaming else "unary"
        raise ValueError(f"unknown {kind} RPC {name!r}")
    if not isinstance(request, rpc.request_type):
        raise TypeError(f"{name} expects {rpc.request_type.__name__}, got {type(request).__name__}")
    return rpc


def _parse_message(data: bytes, rpc: Rpc, info: ResponseInfo) -> Message:
    try:
        return rpc.response_type.FromString(data)
    except DecodeError as error:
        raise errors.Internal(f"malformed response from {info.served_by}") from error


def _parse_consistency(level: str) -> Consistency:
    try:
        return Consistency(level)
    except ValueError:
        raise errors.InvalidArgument(
            "option `consistency` must be `eventual`, `read_your_writes` or `primary`, "
            f"got {level!r}"
        ) from None
