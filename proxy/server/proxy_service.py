"""This project's own gRPC service, which reports replication state and cluster membership."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any, Final, cast

import grpc

from proxy import errors
from proxy.cache import Cache
from proxy.config import NodeConfig
from proxy.proto.metastore_proxy.v1 import proxy_pb2 as pb
from proxy.replication.monitor import DatabaseMonitor
from proxy.routing.consistency import format_lsn
from proxy.routing.freshness import Freshness, is_stale
from proxy.server.cluster_info import ClusterInfo
from proxy.server.responses import Context, abort

PROXY_SERVICE: Final = "metastore.proxy.v1.ProxyService"

# The fraction of the caller's timeout that the database may take to report its WAL position.
_DATABASE_TIMEOUT_FRACTION: Final = 0.7


class ProxyService:
    """Implements `metastore.proxy.v1.ProxyService`."""

    def __init__(
        self,
        config: NodeConfig,
        monitor: DatabaseMonitor | None,
        cluster_info: ClusterInfo,
        get_freshness: Callable[[], Freshness | None],
        cache: Cache | None,
    ) -> None:
        """Create the service.

        Args:
            config: The node's configuration.
            monitor: The monitor of the node's database, or None on a router.
            cluster_info: The node's view of the cluster.
            get_freshness: Returns the freshness of the data that searches are served from.
            cache: The node's cache, if it has one.
        """
        self._config = config
        self._monitor = monitor
        self._cluster_info = cluster_info
        self._get_freshness = get_freshness
        self._cache = cache

    def generic_handler(self) -> grpc.GenericRpcHandler:
        """Return the service's method handlers."""
        # The casts are needed because grpcio's type stubs do not cover coroutine handlers.
        return grpc.method_handlers_generic_handler(
            PROXY_SERVICE,
            {
                "GetReplication": grpc.unary_unary_rpc_method_handler(
                    cast("Any", self.get_replication),
                    request_deserializer=pb.GetReplicationRequest.FromString,
                    response_serializer=pb.GetReplicationResponse.SerializeToString,
                ),
                "GetClusterInfo": grpc.unary_unary_rpc_method_handler(
                    cast("Any", self.get_cluster_info),
                    request_deserializer=pb.GetClusterInfoRequest.FromString,
                    response_serializer=pb.GetClusterInfoResponse.SerializeToString,
                ),
            },
        )

    async def get_replication(
        self, _request: pb.GetReplicationRequest, context: Context
    ) -> pb.GetReplicationResponse:
        """Report the node's lag and WAL position. Responds in time even if the database hangs."""
        response = pb.GetReplicationResponse(
            node_id=self._config.node_id,
            role=self._config.role.value,
            availability_zone=self._config.availability_zone or "",
        )
        if self._monitor is None:
            return response
        freshness = self._get_freshness()
        if freshness is not None:
            response.lag = freshness.lag(time.monotonic())
            response.lag_proof = freshness.source.value
        if self._monitor.report.problem:
            return response
        if self._cache is not None:
            cache = self._cache.status
            # A stale standby may be holding a lock that the primary has long since released.
            is_current = not is_stale(
                self._monitor.freshness, self._config.proxy.max_lag, time.monotonic()
            )
            response.tables_locked = cache.is_available and cache.is_blocked and is_current

        timeout: float | None = context.time_remaining()
        if timeout is not None:
            timeout *= _DATABASE_TIMEOUT_FRACTION
        try:
            async with asyncio.timeout(timeout):
                position = await self._monitor.read_position()
        except (TimeoutError, errors.MetastoreError):
            return response
        response.database_reachable = True
        response.in_recovery = position.in_recovery
        response.lsn = "" if position.lsn is None else format_lsn(position.lsn)
        response.timeline = position.timeline
        response.cluster_identity = position.identity
        return response

    async def get_cluster_info(
        self, request: pb.GetClusterInfoRequest, context: Context
    ) -> pb.GetClusterInfoResponse:
        """Report the cluster's members, or fail with the reason why no primary node is known."""
        try:
            return self._cluster_info.describe(without_primary=request.without_primary)
        except errors.MetastoreError as error:
            await abort(context, error)
