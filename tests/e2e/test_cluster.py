"""Nodes that find each other by gossip: who is there, who is the primary, and how they stop."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from typing import Any

import grpc
import pytest

from proxy.proto.metastore_proxy.v1 import proxy_pb2
from proxy.proto.quickwit import cluster_pb2
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.roles import Role
from tests.e2e.conftest import count_waiting, locked
from tests.support.cluster import Cluster, create_request
from tests.support.plain import PlainClient
from tests.support.processes import NodeProcess
from tests.support.waiting import until

ClusterInfo = proxy_pb2.GetClusterInfoResponse
INDEX = pb.IndexMetadataRequest(index_id="web-logs")


async def wait_known(asked: NodeProcess, *primaries: str, members: int) -> ClusterInfo:
    """Wait until a node names these primaries, and so many other members that are ready."""
    async with PlainClient(asked.address) as client:

        async def expected() -> ClusterInfo | None:
            try:
                answer = await client.cluster_info()
            except grpc.aio.AioRpcError as error:
                # A node that knows no primary yet says so.
                if error.code() is not grpc.StatusCode.UNAVAILABLE:
                    raise
                seen[:] = [error.details()]
                return None
            seen[:] = [*answer.primaries, *answer.members]
            is_known = [one.node_id for one in answer.primaries] == list(primaries)
            others = [one for one in answer.members if one.ready]
            return answer if is_known and len(others) == members else None

        seen: list[object] = []
        answer = await until(expected, lambda: seen, timeout=60)
        assert isinstance(answer, ClusterInfo)
        return answer


async def wait_for_primaries(cluster: Cluster, *primaries: str) -> None:
    """Wait until every node that runs names these primaries."""
    members = len(cluster.nodes) - len(cluster.of(Role.METASTORE))
    for node in cluster.nodes:
        if node.pid is not None:
            await wait_known(node, *primaries, members=members)


async def test_every_node_knows_all_others(cluster: Cluster) -> None:
    for asked in cluster.nodes:
        answer = await wait_known(asked, "metastore-1", "metastore-2", members=3)
        assert (answer.answered_by, answer.cluster_id) == (asked.node_id, cluster.cluster_id)
        known = {one.node_id: one for one in (*answer.primaries, *answer.members)}
        check_addresses(cluster, known)


def check_addresses(cluster: Cluster, known: dict[str, proxy_pb2.ClusterMember]) -> None:
    for node in cluster.nodes:
        member = known[node.node_id]
        assert (member.role, member.problem) == (node.role.value, "")
        assert (member.grpc_address, member.gossip_address) == (node.address, node.gossip_address)
        assert f"http://{member.rest_address}" == node.rest_url


async def test_writes_go_to_the_other_primary_node_when_one_is_killed(cluster: Cluster) -> None:
    first, second = cluster.of(Role.METASTORE)
    (router,) = cluster.of(Role.ROUTER)
    async with PlainClient(router.address) as client:
        for killed, left in ((first, second), (second, first)):
            killed.kill()
            # At once: nobody has noticed yet.
            _, facts = await client.call("CreateIndex", create_request(f"without-{killed.node_id}"))
            assert facts["x-metastore-served-by"] == left.node_id
            await wait_for_primaries(cluster, left.node_id)
            killed.start()
            await killed.wait_ready()
            await wait_for_primaries(cluster, first.node_id, second.node_id)


async def test_a_router_passes_metadata_errors_and_deadlines_on(cluster: Cluster) -> None:
    (router,) = cluster.of(Role.ROUTER)
    direct = PlainClient(cluster.nodes[0].address)
    async with PlainClient(router.address) as client, direct:

        async def is_served_by_a_replica() -> bool:
            _, facts = await client.call("IndexMetadata", INDEX)
            return facts["x-metastore-role"] == "metastore_read_replica"

        # A router is ready once it knows a primary.
        await until(is_served_by_a_replica)
        _, facts = await client.call(
            "IndexMetadata", INDEX, x_metastore_consistency="primary", x_metastore_want_lsn="true"
        )
        assert (facts["x-metastore-role"], facts["x-metastore-route"]) == ("metastore", "primary")
        assert "/" in str(facts["x-metastore-lsn"])

        seen = []
        for caller in (client, direct):
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await caller.call("CreateIndex", create_request("web-logs"), x_request_id="twice")
            trailing = dict(caught.value.trailing_metadata() or ())
            assert trailing["x-request-id"] == "twice"
            seen.append((caught.value.code(), caught.value.details(), trailing["qw-error-bin"]))
        assert seen[0] == seen[1]
        assert seen[0][0] is grpc.StatusCode.ALREADY_EXISTS

        async with locked(cluster):
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await client.call("CreateIndex", create_request("late"), timeout=1.0)
            assert caught.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED

            # Nobody goes on with a write that its caller has given up.
            async def none_waits() -> bool:
                return await count_waiting(cluster) == 0

            await until(none_waits)


async def test_sigterm_finishes_calls_and_a_second_one_does_not(cluster: Cluster) -> None:
    node = cluster.of(Role.METASTORE)[1]
    for signals in (1, 2):
        async with PlainClient(node.address) as client:
            async with locked(cluster):
                call = asyncio.create_task(client.call("IndexMetadata", INDEX))
                await until(lambda: count_waiting(cluster))
                process = node.pid
                assert process is not None
                ending = asyncio.create_task(node.terminate())
                await until(lambda: "draining" in node.log_tail(3))
                started = time.monotonic()
                if signals == 2:
                    os.kill(process, signal.SIGTERM)
                    assert await ending == 0
                    # Of the 25 s that a call may take.
                    assert time.monotonic() - started < 10
            if signals == 1:
                await call
                assert await ending == 0
            else:
                with pytest.raises(grpc.aio.AioRpcError):
                    await call
        node.start()
        await node.wait_ready()


async def test_a_starting_node_of_quickwit_gets_the_state_of_its_cluster(cluster: Cluster) -> None:
    node, request = cluster.nodes[0], cluster_pb2.FetchClusterStateRequest
    async with PlainClient(node.address) as client:
        fetch: Any = client.channel.unary_unary(
            "/quickwit.cluster.ClusterService/FetchClusterState",
            request.SerializeToString,
            cluster_pb2.FetchClusterStateResponse.FromString,
        )
        states = (await fetch(request(cluster_id=cluster.cluster_id))).node_states
        keys = {(one.key, one.value) for state in states for one in state.key_values}
        assert ("grpc_advertise_addr", node.address) in keys
        with pytest.raises(grpc.aio.AioRpcError, match="wrong cluster"):
            await fetch(request(cluster_id="another"))
