"""The node's gRPC health service (`grpc.health.v1`).

Quickwit publishes a node's readiness under the empty service name. Three additional names describe
what the node can serve:

- `read.stale`: reads from its own data, whatever the lag
- `read.fresh`: reads with a known lag that is within the limit
- `write`: writes
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, Final

import grpc
from grpc_health.v1 import health, health_pb2

READ_FRESH: Final = "read.fresh"
READ_STALE: Final = "read.stale"
WRITE: Final = "write"

_SERVING: Final = health_pb2.HealthCheckResponse.SERVING
_NOT_SERVING: Final = health_pb2.HealthCheckResponse.NOT_SERVING


class HealthService(health.aio.HealthServicer):
    """grpcio's health service, extended to close `Watch` streams on shutdown.

    grpcio never closes them itself, so a graceful stop would always use up its grace period.
    """

    def __init__(self) -> None:
        super().__init__()
        self._drained = asyncio.Event()
        self._published: Mapping[str, bool] = {}

    def generic_handler(self) -> grpc.GenericRpcHandler:
        """Return the service's method handlers."""
        decode = health_pb2.HealthCheckRequest.FromString
        encode = health_pb2.HealthCheckResponse.SerializeToString
        methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
            "Check": grpc.unary_unary_rpc_method_handler(self.Check, decode, encode),
            "Watch": grpc.unary_stream_rpc_method_handler(self.Watch, decode, encode),
        }
        return grpc.method_handlers_generic_handler(health.SERVICE_NAME, methods)

    async def publish(self, services: Mapping[str, bool]) -> None:
        """Set whether each service is serving, and notify watchers of changes."""
        for service, is_serving in services.items() - self._published.items():
            await self.set(service, _SERVING if is_serving else _NOT_SERVING)
        self._published = services

    def close_watches(self) -> None:
        """Close current and future `Watch` streams with UNAVAILABLE."""
        self._drained.set()

    async def Watch(
        self, request: health_pb2.HealthCheckRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> None:
        """Stream a service's status changes until the node shuts down."""
        watch = asyncio.ensure_future(super().Watch(request, context))
        drained = asyncio.ensure_future(self._drained.wait())
        try:
            await asyncio.wait({watch, drained}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            watch.cancel()
            drained.cancel()
            await asyncio.wait({watch, drained})
        if self._drained.is_set():
            await context.abort(grpc.StatusCode.UNAVAILABLE, "the node is shutting down")
