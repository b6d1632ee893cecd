"""Replica nodes whose data is older than `proxy.max_lag` allows."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import grpc
import pytest

from proxy.proto.metastore_proxy.v1.proxy_pb2 import GetReplicationResponse
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.roles import Role
from tests.client.fake_node import FakeNode
from tests.e2e.conftest import wait_reason
from tests.support.cluster import DATABASE, Cluster, create_request, own_cluster
from tests.support.plain import PlainClient
from tests.support.processes import NodeProcess
from tests.support.waiting import until

BOUND = {"max_lag": "2s"}
INDEX = pb.IndexMetadataRequest(index_id="web-logs")


@pytest.fixture
async def paused(cluster: Cluster) -> AsyncIterator[Cluster]:
    """The cluster without replay."""
    await cluster.pair.pause_replay()
    try:
        yield cluster
    finally:
        await cluster.pair.resume_replay()
        await cluster.pair.wait_caught_up()


async def _restart(node: NodeProcess) -> None:
    await node.terminate()
    node.start()


def _count_old(node: NodeProcess) -> int:
    """Return how often a node has found its data old, in all of its runs."""
    return node.log_tail(1000).count("replica data is stale")


async def test_a_node_that_cannot_forward_is_not_ready_until_its_data_is_young(
    paused: Cluster,
) -> None:
    uri = paused.pair.standby_uri(DATABASE)
    node = paused.add("bounded", Role.READ_REPLICA, uri, proxy={**BOUND, "forward": False})
    try:
        node.start()
        await wait_reason(node, "`proxy.max_lag` allows 2 s")
        await _restart(node)
        await wait_reason(node, "`proxy.max_lag` allows 2 s")
        await paused.pair.resume_replay()
        await node.wait_ready()
        await paused.pair.pause_replay()
        await node.wait_status(503)
        logged = re.compile("WARN.* s old, and `proxy.max_lag` allows 2 s")
        await until(lambda: logged.search(node.log_tail()), node.log_tail)
    finally:
        await node.terminate()
        paused.nodes.remove(node)


async def test_a_node_that_forwards_answers_with_the_data_of_the_primary(paused: Cluster) -> None:
    uri = paused.pair.standby_uri(DATABASE)
    node = paused.add("forwarding", Role.READ_REPLICA, uri, proxy=BOUND)
    async with PlainClient(paused.nodes[0].address) as client:
        await client.call("CreateIndex", create_request("too-new"))
    try:
        node.start()
        await until(lambda: _count_old(node) == 1)
        await _restart(node)
        await node.wait_ready()
        async with PlainClient(node.address) as client:
            await client.call("IndexMetadata", pb.IndexMetadataRequest(index_id="too-new"))
        # Until it has measured the age it would not notice that the data became fresh.
        await until(lambda: _count_old(node) == 2)
        await paused.pair.resume_replay()
        await until(lambda: "replica data is fresh again" in node.log_tail())
    finally:
        await node.terminate()
        paused.nodes.remove(node)


async def test_reads_stay_with_a_replica_while_the_primary_is_read_only(cluster: Cluster) -> None:
    """As when its disk is nearly full. Nobody can write the heartbeat then."""
    primary, uri = cluster.pair.primary, cluster.pair.standby_uri(DATABASE)
    node = cluster.add("follower", Role.READ_REPLICA, uri, proxy=BOUND)
    writer = cluster.of(Role.METASTORE)[0]
    try:
        node.start()
        # It may be ready sooner, by forwarding.
        await until(lambda: "the cache is in sync" in node.log_tail(100))
        await cluster.wait_recovered()
        await primary.execute("ALTER SYSTEM SET default_transaction_read_only = on")
        await primary.execute("SELECT pg_reload_conf()")
        async with PlainClient(writer.address) as client:

            async def is_refused() -> bool:
                try:
                    await client.call("CreateIndex", create_request("refused"))
                except grpc.aio.AioRpcError as error:
                    text = error.details() or ""
                    return error.code() is grpc.StatusCode.UNAVAILABLE and "read-only now" in text
                return False

            await until(is_refused)
        # A refused call may have pruned a page. No commit takes that WAL to the standby.
        await primary.execute("BEGIN; SELECT pg_logical_emit_message(false, 'test', ''); ROLLBACK")
        ends = time.monotonic() + 4
        async with PlainClient(node.address) as client:
            while time.monotonic() < ends:
                _, facts = await client.call("IndexMetadata", INDEX)
                assert facts["x-metastore-served-by"] == node.node_id
                assert "x-metastore-route" not in facts
                await asyncio.sleep(0.1)
        page = f"{writer.rest_url}/status.txt"
        async with aiohttp.ClientSession() as http, http.get(page) as answer:
            assert "The primary database is read-only." in await answer.text()
    finally:
        await primary.execute("ALTER SYSTEM RESET default_transaction_read_only")
        await primary.execute("SELECT pg_reload_conf()")
        await node.terminate()
        cluster.nodes.remove(node)


async def test_beside_quickwits_node_replicas_serve_and_tell_one_age() -> None:
    """Quickwit's node writes no heartbeat, and tells no position."""
    request = pb.ListIndexesMetadataRequest(index_id_patterns=["*"])
    async with own_cluster() as cluster, FakeNode("quickwit") as quickwit:
        known = {"discovery": "static", "primary": [quickwit.address], "probe_interval": "1s"}
        replica = cluster.add_replica(proxy=known)
        router = cluster.add_router(known | {"replicas": [replica.address]})
        await cluster.start()

        async def read_status(node: NodeProcess) -> Any:
            async with aiohttp.request("GET", f"{node.rest_url}/status.json") as answer:
                return await answer.json()

        async def is_well() -> bool:
            return not any([(await read_status(node))["diagnostics"] for node in cluster.nodes])

        await until(is_well)
        async with PlainClient(router.address) as routed, PlainClient(replica.address) as direct:
            ask = direct.channel.unary_unary("/metastore.proxy.v1.ProxyService/GetReplication")

            async def has_copy() -> bool:
                _, facts = await routed.call("ListIndexesMetadata", request)
                # Until its second probe a standby counts as being as old as its last commit.
                return "x-metastore-cache" in facts and float(facts["x-metastore-lag"]) < 2

            await until(has_copy)
            for _ in range(100):
                started = time.monotonic()
                before = GetReplicationResponse.FromString(await ask(b"")).lag
                _, facts = await routed.call("ListIndexesMetadata", request)
                (own,) = (one for one in (await read_status(replica))["nodes"] if one["is_self"])
                after = GetReplicationResponse.FromString(await ask(b"")).lag
                assert facts["x-metastore-served-by"] == replica.node_id
                # An age grows with the time, and falls with each probe.
                slack = 0.1 + time.monotonic() - started
                for lag in (own["lag"], float(facts["x-metastore-lag"])):
                    assert after - slack < lag < before + slack
