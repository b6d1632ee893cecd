"""A node's caller that is nothing but a gRPC channel, as other programs have it."""

from __future__ import annotations

import time
from typing import Any, Self

import grpc
from google.protobuf.message import Message

from proxy.proto.metastore_proxy.v1 import proxy_pb2
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.rpcs import RPCS
from tests.support.waiting import until


class PlainClient:
    """Calls one address, with the one channel option that answers over 4 MB need."""

    def __init__(self, address: str) -> None:
        options = [("grpc.max_receive_message_length", -1)]
        self.channel = grpc.aio.insecure_channel(address, options=options)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.channel.close()

    async def call(
        self, name: str, request: Message | bytes, *, timeout: float = 60.0, **metadata: str
    ) -> tuple[Any, dict[str, str | bytes]]:
        """Make a unary call; return the response and the trailing metadata.

        An `_` in the name of a metadata key stands for `-`.
        """
        rpc = RPCS[name]
        raw = request if isinstance(request, bytes) else request.SerializeToString()
        method: Any = self.channel.unary_unary(
            rpc.path, response_deserializer=rpc.response_type.FromString
        )
        sent = tuple((key.replace("_", "-"), value) for key, value in metadata.items())
        call = method(raw, timeout=timeout, metadata=sent)
        response = await call
        return response, dict(await call.trailing_metadata())

    async def cluster_info(self) -> proxy_pb2.GetClusterInfoResponse:
        """Return who the primary is."""
        method: Any = self.channel.unary_unary(
            "/metastore.proxy.v1.ProxyService/GetClusterInfo",
            response_deserializer=proxy_pb2.GetClusterInfoResponse.FromString,
        )
        answer = await method(b"", timeout=10)
        assert isinstance(answer, proxy_pb2.GetClusterInfoResponse)
        return answer


async def wait_copied(address: str) -> None:
    """Wait until a node's local copy, if it answers, has all that was committed before now."""
    now, request = time.monotonic(), pb.ListIndexesMetadataRequest(index_id_patterns=["none"])

    async def has_all() -> bool:
        waited = time.monotonic() - now
        _, facts = await client.call("ListIndexesMetadata", request)
        return "x-metastore-cache" not in facts or float(facts["x-metastore-lag"]) < waited

    async with PlainClient(address) as client:
        await until(has_all)
