"""The gRPC health service of a node (`grpc.health.v1`).

Quickwit publishes a node's readiness under the empty service name. The further names tell what the
node serves: `read.stale` reads of any age from its own database, `read.fresh` reads of a known age,
`write` writes.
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
    """The library's health service, whose watches end when the node drains.

    The library never ends a watch, so that a graceful stop would take its whole time.
    """

    def __init__(self) -> None:
        super().__init__()
        self._drained = asyncio.Event()
        self._published: Mapping[str, bool] = {}

    async def publish(self, services: Mapping[str, bool]) -> None:
        """Publish which services serve; watchers hear of changes at once."""
        for service, is_serving in services.items() - self._published.items():
            await self.set(service, _SERVING if is_serving else _NOT_SERVING)
        self._published = services

    def end_watches(self) -> None:
        """End all watches with UNAVAILABLE, and refuse new ones."""
        self._drained.set()

    async def Watch(
        self, request: health_pb2.HealthCheckRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> None:
        """Send the status of a service after each change, until the node drains."""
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
