"""A typed method for each RPC of the metastore.

::

    answer = await client.rpc.index_metadata(IndexMetadataRequest(index_id="hdfs-logs"))
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final, Generic, Protocol, TypedDict, TypeVar, Unpack

from google.protobuf.message import Message

from proxy.client.responses import Response
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.routing.consistency import Consistency
from proxy.rpcs import RPCS
from proxy.telemetry.calls import Metadata

Q_contra = TypeVar("Q_contra", bound=Message, contravariant=True)
R_co = TypeVar("R_co", bound=Message, covariant=True)

_NAMES: Final = {rpc.metric_name: rpc.name for rpc in RPCS.values()}


class CallOptions(TypedDict, total=False):
    """What every call accepts.

    timeout        for all attempts together, in seconds; by default that of the RPC
    metadata       sent to the node; what it says of consistency takes precedence over the options
    consistency    in place of the client's
    max_lag        how many seconds old the data may be; a replica that is older is passed over
    min_lsn        a WAL position (`X/Y`, the `lsn` of another answer) that the answer must include
    allow_replica  whether a replica may serve a read that otherwise only the primary does: index
                   statistics, delete tasks, stale splits, shards and index templates
    """

    timeout: float | None
    metadata: Metadata
    consistency: Consistency | None
    max_lag: float | None
    min_lsn: str | None
    allow_replica: bool


class UnaryMethod(Protocol[Q_contra, R_co]):
    """A method that returns one response."""

    async def __call__(
        self, request: Q_contra, **options: Unpack[CallOptions]
    ) -> Response[R_co]: ...


class Unary(Generic[Q_contra, R_co]):
    """A method for the unary RPC of the attribute's name."""

    def __init__(self, request: type[Q_contra], response: type[R_co]) -> None: ...

    def __set_name__(self, owner: type, name: str) -> None:
        self._rpc_name = _NAMES[name]

    def __get__(self, client: Any, owner: type) -> UnaryMethod[Q_contra, R_co]:
        return partial(client.call, self._rpc_name)


class RpcMethods:
    """The RPCs by name, with the types of their request and response.

    Three more are in `MetastoreClient`, because `MetastoreClient` uses their names for typed reads.
    """

    # Writes
    create_index = Unary(pb.CreateIndexRequest, pb.CreateIndexResponse)
    update_index = Unary(pb.UpdateIndexRequest, pb.IndexMetadataResponse)
    delete_index = Unary(pb.DeleteIndexRequest, pb.EmptyResponse)
    stage_splits = Unary(pb.StageSplitsRequest, pb.EmptyResponse)
    publish_splits = Unary(pb.PublishSplitsRequest, pb.EmptyResponse)
    mark_splits_for_deletion = Unary(pb.MarkSplitsForDeletionRequest, pb.EmptyResponse)
    delete_splits = Unary(pb.DeleteSplitsRequest, pb.EmptyResponse)
    add_source = Unary(pb.AddSourceRequest, pb.EmptyResponse)
    update_source = Unary(pb.UpdateSourceRequest, pb.EmptyResponse)
    toggle_source = Unary(pb.ToggleSourceRequest, pb.EmptyResponse)
    delete_source = Unary(pb.DeleteSourceRequest, pb.EmptyResponse)
    reset_source_checkpoint = Unary(pb.ResetSourceCheckpointRequest, pb.EmptyResponse)
    create_delete_task = Unary(pb.DeleteQuery, pb.DeleteTask)
    update_splits_delete_opstamp = Unary(
        pb.UpdateSplitsDeleteOpstampRequest, pb.UpdateSplitsDeleteOpstampResponse
    )
    open_shards = Unary(pb.OpenShardsRequest, pb.OpenShardsResponse)
    acquire_shards = Unary(pb.AcquireShardsRequest, pb.AcquireShardsResponse)
    delete_shards = Unary(pb.DeleteShardsRequest, pb.DeleteShardsResponse)
    prune_shards = Unary(pb.PruneShardsRequest, pb.EmptyResponse)
    create_index_template = Unary(pb.CreateIndexTemplateRequest, pb.EmptyResponse)
    delete_index_templates = Unary(pb.DeleteIndexTemplatesRequest, pb.EmptyResponse)
    get_cluster_identity = Unary(pb.GetClusterIdentityRequest, pb.GetClusterIdentityResponse)
    stage_metrics_splits = Unary(pb.StageMetricsSplitsRequest, pb.EmptyResponse)
    publish_metrics_splits = Unary(pb.PublishMetricsSplitsRequest, pb.EmptyResponse)
    mark_metrics_splits_for_deletion = Unary(
        pb.MarkMetricsSplitsForDeletionRequest, pb.EmptyResponse
    )
    delete_metrics_splits = Unary(pb.DeleteMetricsSplitsRequest, pb.EmptyResponse)
    stage_sketch_splits = Unary(pb.StageSketchSplitsRequest, pb.EmptyResponse)
    publish_sketch_splits = Unary(pb.PublishSketchSplitsRequest, pb.EmptyResponse)
    mark_sketch_splits_for_deletion = Unary(pb.MarkSketchSplitsForDeletionRequest, pb.EmptyResponse)
    delete_sketch_splits = Unary(pb.DeleteSketchSplitsRequest, pb.EmptyResponse)

    # Reads
    index_metadata = Unary(pb.IndexMetadataRequest, pb.IndexMetadataResponse)
    indexes_metadata = Unary(pb.IndexesMetadataRequest, pb.IndexesMetadataResponse)
    list_indexes_metadata = Unary(pb.ListIndexesMetadataRequest, pb.ListIndexesMetadataResponse)
    list_index_stats = Unary(pb.ListIndexStatsRequest, pb.ListIndexStatsResponse)
    last_delete_opstamp = Unary(pb.LastDeleteOpstampRequest, pb.LastDeleteOpstampResponse)
    list_stale_splits = Unary(pb.ListStaleSplitsRequest, pb.ListSplitsResponse)
    list_shards = Unary(pb.ListShardsRequest, pb.ListShardsResponse)
    get_index_template = Unary(pb.GetIndexTemplateRequest, pb.GetIndexTemplateResponse)
    find_index_template_matches = Unary(
        pb.FindIndexTemplateMatchesRequest, pb.FindIndexTemplateMatchesResponse
    )
    list_metrics_splits = Unary(pb.ListMetricsSplitsRequest, pb.ListMetricsSplitsResponse)
    list_sketch_splits = Unary(pb.ListSketchSplitsRequest, pb.ListSketchSplitsResponse)
