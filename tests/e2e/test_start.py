"""Nodes that cannot do their work say why in one line, and never show a password."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import aiohttp
import grpc
import pytest

from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.roles import Role
from tests.support.cluster import DATABASE, Cluster, own_cluster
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


async def wait_for_error(node: NodeProcess, cause: str) -> None:
    """Wait until `status` exits with 1, and its first finding names the cause."""
    command = [sys.executable, "-m", "proxy", "status", "--node", node.gossip_address]
    shown = ""

    async def is_shown() -> bool:
        nonlocal shown
        async with aiohttp.request("GET", f"{node.rest_url}/status.txt") as answer:
            shown = await answer.text()
        first = shown.split("\n", 2)[2].partition("  -> ")[0]
        return first.startswith("ERROR") and cause in first

    await until(is_shown, lambda: shown, timeout=30)
    assert (await asyncio.to_thread(subprocess.run, command, capture_output=True)).returncode == 1


@pytest.mark.parametrize(
    ("password", "cause"),
    [
        ("wrong-secret", "password authentication failed"),
        ("right-secret", 'GRANT SELECT ON ALL TABLES IN SCHEMA public TO "reader"'),
    ],
    ids=["password", "grants"],
)
async def test_a_replica_node_that_only_ever_forwarded_is_an_error_with_its_cause(
    password: str, cause: str
) -> None:
    async with own_cluster() as cluster:
        await cluster.pair.primary.execute("CREATE ROLE reader LOGIN PASSWORD 'right-secret'")
        await cluster.pair.wait_caught_up()
        cluster.add_metastore()
        uri = cluster.pair.standby_uri(DATABASE, user="reader", password=password)
        replica = cluster.add("replica-1", Role.READ_REPLICA, uri)
        await cluster.start()
        await wait_for_error(replica, cause)
