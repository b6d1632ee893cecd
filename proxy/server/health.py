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
from typing import Final

import grpc
from grpc_health.v1 import health, health_pb2

from proxy.server.large_requests import small_request_handlers
from proxy.server.responses import Context, MethodHandlers, send

READ_FRESH: Final = "read.fresh"
READ_STALE: Final = "read.stale"
WRITE: Final = "write"

_LAST_CALLS_SECONDS: Final = 0.1

_SERVING: Final = health_pb2.HealthCheckResponse.SERVING
_NOT_SERVING: Final = health_pb2.HealthCheckResponse.NOT_SERVING
_SERVICE_UNKNOWN: Final = health_pb2.HealthCheckResponse.SERVICE_UNKNOWN


class HealthService:
    """Serves health checks from the most recently published statuses.

    grpcio's implementation is unsuitable. It writes to watchers while holding a lock, so one that
    stops reading blocks all status changes. It also never closes `Watch` streams, so a graceful
    stop would always use up its grace period.

    Workaround for grpcio-health-checking 1.86.0: see
    `test_stalled_watcher_does_not_block_status_changes`.
    """

    def __init__(self) -> None:
        self._statuses: Mapping[str, int] = {"": _NOT_SERVING}
        self._is_closed = False
        self._watcher_count = 0
        self._changed = asyncio.Event()

    def method_handlers(self) -> MethodHandlers:
        """Return the handler of each method."""
        return small_request_handlers(
            health.SERVICE_NAME, {"Check": self._check, "Watch": self._watch}
        )

    def publish(self, services: Mapping[str, bool]) -> None:
        """Set whether each service is serving, and notify watchers of changes."""
        statuses = {
            service: _SERVING if is_serving else _NOT_SERVING
            for service, is_serving in services.items()
        }
        if statuses != self._statuses:
            self._statuses = statuses
            self._notify_watchers()

    async def close_watches(self) -> None:
        """Close current and future `Watch` streams, and let their clients' last calls arrive.

        gRPC cancels a call that arrives while the server is stopping, and a canceled write cannot
        be resent. A routing client whose stream has closed holds new calls until it reconnects.
        """
        self._is_closed = True
        self._notify_watchers()
        if self._watcher_count > 0:
            await asyncio.sleep(_LAST_CALLS_SECONDS)

    def _notify_watchers(self) -> None:
        self._changed.set()
        self._changed.clear()

    async def _check(
        self, request: health_pb2.HealthCheckRequest, context: Context
    ) -> health_pb2.HealthCheckResponse:
        if request.service not in self._statuses:
            await context.abort(grpc.StatusCode.NOT_FOUND, "unknown service")
        return health_pb2.HealthCheckResponse(status=self._statuses[request.service])

    async def _watch(self, request: health_pb2.HealthCheckRequest, context: Context) -> None:
        if not self._is_closed:
            self._watcher_count += 1
            try:
                await self._send_changes(request.service, context)
            finally:
                self._watcher_count -= 1
        await context.abort(grpc.StatusCode.UNAVAILABLE, "the node is shutting down")

    async def _send_changes(self, service: str, context: Context) -> None:
        last_sent = None
        while True:
            status = self._statuses.get(service, _SERVICE_UNKNOWN)
            if status != last_sent:
                await send(context.write(health_pb2.HealthCheckResponse(status=status)))
                last_sent = status
            elif self._is_closed:
                return
            else:
                await self._changed.wait()
