"""The gRPC server of a node: its limits, TLS, health and reflection."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, Final

import grpc
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import FileDescriptor
from grpc_health.v1 import health, health_pb2_grpc
from grpc_reflection.v1alpha import reflection, reflection_pb2

from proxy import errors
from proxy.addresses import join_address
from proxy.config import GrpcSettings, NodeConfig
from proxy.server.health import HealthService
from proxy.tls import TlsFiles

REFLECTION_V1: Final = "grpc.reflection.v1.ServerReflection"

# Bytes of a request's metadata, as in Quickwit. The library would refuse half of it at random.
_MAX_METADATA: Final = 16 * 1024
# The library's limits are 32-bit integers.
_MAX_INT: Final = 0x7FFFFFFF


def server_options(settings: GrpcSettings) -> list[tuple[str, Any]]:
    """Return the options of the gRPC server.

    Requests up to twice `max_message_size` are read, so that one that is slightly too large gets an
    error that says so. Clients may ping at any rate.
    """
    options: dict[str, Any] = {
        "grpc.max_receive_message_length": min(2 * settings.max_message_size, _MAX_INT),
        "grpc.max_send_message_length": min(settings.max_message_size + 1024, _MAX_INT),
        "grpc.max_metadata_size": _MAX_METADATA,
        "grpc.absolute_max_metadata_size": 2 * _MAX_METADATA,
        "grpc.so_reuseport": 0,
        "grpc.keepalive_permit_without_calls": 1,
        "grpc.http2.min_recv_ping_interval_without_data_ms": 100,
        "grpc.http2.max_ping_strikes": 0,
    }
    keep_alive = settings.keep_alive
    durations = {
        "grpc.max_connection_age_ms": settings.max_connection_age,
        "grpc.max_connection_age_grace_ms": settings.max_connection_age_grace,
        "grpc.keepalive_time_ms": None if keep_alive is None else keep_alive.interval,
        # `grpc.keepalive_timeout_ms` has no effect.
        "grpc.http2.ping_timeout_ms": None if keep_alive is None else keep_alive.timeout,
    }
    for name, seconds in durations.items():
        if seconds is not None:
            options[name] = int(seconds * 1000)
    return list(options.items())


class GrpcServer:
    """Binds the node's gRPC port in `open` and answers until `close`.

    `services` are the handlers by full service name; health and reflection are added.
    """

    def __init__(
        self,
        config: NodeConfig,
        services: Mapping[str, grpc.GenericRpcHandler],
        tls: TlsFiles | None,
    ) -> None:
        self.port = 0
        self.health = HealthService()
        self._address = join_address(config.listen_address, config.grpc_listen_port)
        self._settings = config.grpc
        self._services = services
        self._tls = tls
        self._server: grpc.aio.Server | None = None

    async def open(self) -> None:
        """Listen. `Io` when the address cannot be bound. Idempotent."""
        if self._server is not None:
            return
        server = grpc.aio.server(options=server_options(self._settings))
        server.add_generic_rpc_handlers(tuple(self._services.values()))
        health_pb2_grpc.add_HealthServicer_to_server(self.health, server)
        _add_reflection(server, tuple(self._services))
        try:
            if self._tls is None:
                self.port = server.add_insecure_port(self._address)
            else:
                self.port = server.add_secure_port(self._address, self._tls.server_credentials())
        except RuntimeError as error:
            raise errors.Io(
                f"cannot listen on {self._address} for gRPC: is another process using "
                "`grpc_listen_port`, and is `listen_address` an address of this host"
            ) from error
        await server.start()
        self._server = server

    async def close(self, timeout: float, hurry: asyncio.Event) -> None:
        """Refuse new calls and give those in flight `timeout` seconds, or until `hurry` is set.

        Idempotent.
        """
        server, self._server = self._server, None
        if server is None:
            return
        self.health.end_watches()
        stopping = asyncio.create_task(server.stop(timeout), name="grpc-stop")
        hurrying = asyncio.create_task(hurry.wait(), name="grpc-hurry")
        await asyncio.wait({stopping, hurrying}, return_when=asyncio.FIRST_COMPLETED)
        hurrying.cancel()
        if not stopping.done():
            # Without a time: with one the library can crash when the first stop ends meanwhile.
            await server.stop(None)
        await stopping


class _SymbolPool:
    """The default descriptor pool, which does not find the file of a method by its name."""

    _pool = descriptor_pool.Default()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pool, name)

    def FindFileContainingSymbol(self, symbol: str) -> FileDescriptor:
        try:
            return self._pool.FindFileContainingSymbol(symbol)
        except KeyError:
            service, _, method = symbol.rpartition(".")
            self._pool.FindServiceByName(service).methods_by_name[method]
            return self._pool.FindFileContainingSymbol(service)


def _add_reflection(server: grpc.aio.Server, services: tuple[str, ...]) -> None:
    names = [*services, health.SERVICE_NAME, REFLECTION_V1, reflection.SERVICE_NAME]
    servicer = reflection.aio.ReflectionServicer(names, pool=_SymbolPool())
    handler = grpc.stream_stream_rpc_method_handler(
        servicer.ServerReflectionInfo,
        request_deserializer=reflection_pb2.ServerReflectionRequest.FromString,
        response_serializer=reflection_pb2.ServerReflectionResponse.SerializeToString,
    )
    # v1 is v1alpha under another name; the library only knows the latter.
    for name in (REFLECTION_V1, reflection.SERVICE_NAME):
        service = grpc.method_handlers_generic_handler(name, {"ServerReflectionInfo": handler})
        server.add_generic_rpc_handlers((service,))
