"""Tests for the errors reported when a command reaches the wrong kind of server."""

from __future__ import annotations

import grpc
import pytest

from proxy.addresses import Target
from proxy.cli.http_status import decode_status
from proxy.cli.node_client import NodeClient
from proxy.config import load_config


def test_unexpected_http_response_suggests_node_option() -> None:
    with pytest.raises(ConnectionError, match=r"may be Quickwit.*--node"):
        decode_status('{"message": "Route not found"}')


async def test_missing_grpc_service_suggests_node_option() -> None:
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        client = NodeClient(Target("127.0.0.1", port), load_config(None, is_node=False))
        with pytest.raises(ConnectionError, match=r"may be Quickwit.*--node"):
            await client.get_status()
    finally:
        await server.stop(None)
