"""Calls to a `Metastore` without a gRPC server."""

from __future__ import annotations

from google.protobuf.message import Message

from proxy.metastore import Metastore
from proxy.rpcs import Rpc


async def call_unary(metastore: Metastore, rpc: Rpc, request: Message) -> Message:
    """Return the only response of an RPC."""
    (response,) = [message async for message in metastore.stream(rpc, request)]
    return rpc.response_type.FromString(response)
