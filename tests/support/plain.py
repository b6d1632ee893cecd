"""A bare gRPC client without routing or retries, like one that a third party would write."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, Self

import grpc
from google.protobuf.message import Message

from proxy.proto.metastore_proxy.v1 import proxy_pb2
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.rpcs import RPCS
from tests.support.waiting import until


def open_channel(
    address: str, credentials: grpc.ChannelCredentials | None, options: Sequence[tuple[str, int]]
) -> grpc.aio.Channel:
    """Return a channel that uses TLS if there are credentials."""
    if credentials is None:
        return grpc.aio.insecure_channel(address, options)
    return grpc.aio.secure_channel(address, credentials, options)


def unary_method(
    channel: grpc.aio.Channel, path: str
) -> grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]:
    """Return a unary method that sends and receives serialized messages."""
    return channel.unary_unary(path)


def stream_method(
    channel: grpc.aio.Channel, path: str
) -> grpc.aio.UnaryStreamMultiCallable[bytes, bytes]:
    """Return a streaming method that sends and receives serialized messages."""
    return channel.unary_stream(path)


class PlainClient:
    """A client for one address. Its only channel option allows responses over 4 MB."""

    def __init__(self, address: str, credentials: grpc.ChannelCredentials | None = None) -> None:
        self.channel = open_channel(address, credentials, [("grpc.max_receive_message_length", -1)])

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.channel.close()

    async def call(
        self, name: str, request: Message | bytes, *, timeout: float = 60.0, **metadata: str
    ) -> tuple[Any, dict[str, str | bytes]]:
        """Make a unary call.

        Args:
            name: The RPC name, such as `IndexMetadata`.
            request: A request message or its serialized form.
            timeout: The deadline in seconds.
            **metadata: Request headers. Underscores in the keys are sent as hyphens.

        Returns:
            The response and its trailing metadata.
        """
        rpc = RPCS[name]
        payload = request if isinstance(request, bytes) else request.SerializeToString()
        method: Any = self.channel.unary_unary(
            rpc.path, response_deserializer=rpc.response_type.FromString
        )
        headers = tuple((key.replace("_", "-"), value) for key, value in metadata.items())
        call = method(payload, timeout=timeout, metadata=headers)
        response = await call
        return response, dict(await call.trailing_metadata())

    async def cluster_info(self) -> proxy_pb2.GetClusterInfoResponse:
        """Return the node's view of the primary nodes and other cluster members."""
        method: Any = self.channel.unary_unary(
            "/metastore.proxy.v1.ProxyService/GetClusterInfo",
            response_deserializer=proxy_pb2.GetClusterInfoResponse.FromString,
        )
        response = await method(b"", timeout=10)
        assert isinstance(response, proxy_pb2.GetClusterInfoResponse)
        return response


async def wait_for_cache_sync(address: str) -> None:
    """Wait until a node's cache includes all earlier commits, unless it is not serving reads."""
    started = time.monotonic()
    request = pb.ListIndexesMetadataRequest(index_id_patterns=["none"])

    async def is_caught_up() -> bool:
        elapsed = time.monotonic() - started
        _, trailers = await client.call("ListIndexesMetadata", request)
        return "x-metastore-cache" not in trailers or float(trailers["x-metastore-lag"]) < elapsed

    async with PlainClient(address) as client:
        await until(is_caught_up)
