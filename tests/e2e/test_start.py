"""Nodes that cannot do their work say why in one line, and never show a password."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager

import aiohttp
import grpc
import pytest

from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.roles import Role
from tests.support.cluster import DATABASE, Cluster
from tests.support.plain import PlainClient
from tests.support.processes import NodeProcess
from tests.support.waiting import until


@contextmanager
def one_more_node(cluster: Cluster, uri: str) -> Iterator[NodeProcess]:
    """Lend a node that is not started yet."""
    node = cluster.add("alone", Role.METASTORE, uri, proxy={"gossip": False})
    try:
        yield node
    finally:
        node.kill()
        node.log_path.unlink()
        cluster.nodes.remove(node)


@pytest.mark.parametrize("protocol", ["HTTP", "gRPC"])
async def test_a_node_whose_port_is_taken_ends_with_one_line(
    cluster: Cluster, protocol: str
) -> None:
    with one_more_node(cluster, cluster.pair.primary_uri(DATABASE)) as node:
        port = node.rest_port if protocol == "HTTP" else node.grpc_port
        with socket.create_server((node.host, port)):
            node.start()
            await until(lambda: node.pid is None, timeout=60)
        assert await node.terminate() == 1
        lines = node.log_tail(100).splitlines()
        (line,) = [line for line in lines if " INFO " not in line]
        assert f"cannot listen on {node.host}:{port} for {protocol}" in line


@pytest.mark.parametrize(
    ("database", "password", "reason"),
    [
        ("nowhere", None, 'database "nowhere" does not exist'),
        (DATABASE, "wrong-secret", 'password authentication failed for user "postgres"'),
    ],
)
async def test_a_node_that_its_database_refuses_says_why(
    cluster: Cluster, database: str, password: str | None, reason: str
) -> None:
    uri = cluster.pair.primary_uri(database, password=password)
    async with aiohttp.ClientSession() as http:

        async def status() -> str | None:
            async with http.get(f"{node.rest_url}/status.txt") as answer:
                text = await answer.text()
            return text if reason in text else None

        with one_more_node(cluster, uri) as node:
            node.start()
            await node.wait_status(503)
            shown = [str(await until(status))]
            async with PlainClient(node.address) as client:
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await client.call("IndexMetadata", pb.IndexMetadataRequest(index_id="web-logs"))
            assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
            shown += [await node.wait_status(503), caught.value.details() or ""]
            shown.append(node.log_tail(1000))
    for text in shown:
        assert reason in text.replace('\\"', '"')
        assert (password or cluster.pair.password) not in text
    assert "Traceback" not in shown[-1]
