"""gRPC server reflection."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from grpc_reflection.v1alpha import reflection_pb2 as pb

from proxy.config import NodeConfig
from proxy.roles import Role
from proxy.rpcs import SERVICE
from proxy.server.grpc_server import GrpcServer


@pytest.mark.parametrize("version", ["v1", "v1alpha"])
async def test_reflection_finds_every_kind_of_symbol(version: str) -> None:
    config = NodeConfig(role=Role.ROUTER, listen_address="127.0.0.1", grpc_listen_port=0)
    server = GrpcServer(config, {}, None)
    await server.open()
    symbols = (
        SERVICE,
        f"{SERVICE}.IndexMetadata",
        "quickwit.metastore.IndexMetadataFailureReason",
        "quickwit.metastore.IndexMetadataRequest",
        "quickwit.metastore.IndexMetadataRequest.index_id",
    )
    async with grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as channel:
        reflect: Any = channel.stream_stream(
            f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo",
            pb.ServerReflectionRequest.SerializeToString,
            pb.ServerReflectionResponse.FromString,
        )
        requests = [pb.ServerReflectionRequest(file_containing_symbol=name) for name in symbols]
        responses = [response async for response in reflect(iter(requests))]
    assert len(responses) == len(symbols)
    for response in responses:
        files = response.file_descriptor_response.file_descriptor_proto
        names = [FileDescriptorProto.FromString(file).name for file in files]
        assert "proxy/proto/quickwit/metastore.proto" in names, response
    await server.close(1.0, asyncio.Event())
