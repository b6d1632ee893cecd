"""This project's own gRPC service: replication positions, and who the primary is."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import grpc

from proxy import errors
from proxy.config import NodeConfig
from proxy.proto.metastore_proxy.v1 import proxy_pb2 as pb
from proxy.replication.monitor import DatabaseMonitor
from proxy.routing.consistency import format_lsn
from proxy.routing.freshness import Freshness
from proxy.server.cluster_info import ClusterInfo
from proxy.server.metastore_service import STATUS

PROXY_SERVICE: Final = "metastore.proxy.v1.ProxyService"

# The part of the caller's time that the database may take to tell its position.
_SHARE: Final = 0.7

Context = grpc.aio.ServicerContext[Any, Any]


class ProxyService:
    """Answers `GetReplication` and `GetClusterInfo`. A router has no `monitor`."""

    def __init__(
        self,
        config: NodeConfig,
        monitor: DatabaseMonitor | None,
        cluster_info: ClusterInfo,
        freshness: Callable[[], Freshness | None],
    ) -> None:
        self._config = config
        self._monitor = monitor
        self._get_freshness = freshness
        self._cluster_info = cluster_info

    def generic_handler(self) -> grpc.GenericRpcHandler:
        """Return the service's handlers for a gRPC server."""
        return grpc.method_handlers_generic_handler(
            PROXY_SERVICE,
            {
                "GetReplication": grpc.unary_unary_rpc_method_handler(
                    partial(_answer, self.get_replication),
                    request_deserializer=pb.GetReplicationRequest.FromString,
                    response_serializer=pb.GetReplicationResponse.SerializeToString,
                ),
                "GetClusterInfo": grpc.unary_unary_rpc_method_handler(
                    partial(_answer, self.get_cluster_info),
                    request_deserializer=pb.GetClusterInfoRequest.FromString,
                    response_serializer=pb.GetClusterInfoResponse.SerializeToString,
                ),
            },
        )

    async def get_replication(
        self, _request: pb.GetReplicationRequest, time_left: float | None
    ) -> pb.GetReplicationResponse:
        """Return the position of the node's database, within the caller's time if it hangs."""
        config = self._config
        answer = pb.GetReplicationResponse(
            node_id=config.node_id,
            role=config.role.value,
            availability_zone=config.availability_zone or "",
        )
        if self._monitor is None:
            return answer
        if (freshness := self._get_freshness()) is not None:
            answer.lag = freshness.lag(time.monotonic())
            answer.lag_proof = freshness.source.value
        try:
            async with asyncio.timeout(None if time_left is None else time_left * _SHARE):
                position = await self._monitor.read_position()
        except (TimeoutError, errors.MetastoreError):
            return answer
        answer.database_reachable = True
        answer.in_recovery = position.in_recovery
        answer.lsn = "" if position.lsn is None else format_lsn(position.lsn)
        answer.timeline = position.timeline
        answer.cluster_identity = position.identity
        return answer

    async def get_cluster_info(
        self, request: pb.GetClusterInfoRequest, _time_left: float | None
    ) -> pb.GetClusterInfoResponse:
        """Return who the primary is. `Unavailable`, with the reason, when none is known."""
        return self._cluster_info.answer(without_primary=request.without_primary)


async def _answer(method: Any, request: Any, context: Context) -> Any:
    try:
        return await method(request, context.time_remaining())
    except errors.MetastoreError as error:
        metadata = ((errors.ERROR_METADATA_KEY, error.to_json()),)
        await context.abort(STATUS[error.code], errors.status_message(error), metadata)
