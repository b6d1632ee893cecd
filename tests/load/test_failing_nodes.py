"""Nodes are killed, frozen and restarted while callers go on: not one call may fail."""

from __future__ import annotations

import itertools
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import create_autospec

import pytest

from proxy.client import ClientObserver, ClientOptions, MetastoreClient, Response
from proxy.config import NodeConfig
from proxy.gossip import Membership
from proxy.gossip.discovery import MembershipDiscovery
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.roles import Role
from proxy.routing.circuit_breaker import MAX_BACKOFF_SECONDS
from proxy.routing.retries import MAX_BACKEND_FAILURES
from tests.support.cluster import DATABASE, Cluster, create_request, scaled
from tests.support.load import Load
from tests.support.processes import NodeProcess, PostgresServer

pytestmark = pytest.mark.timing

log = logging.getLogger(__name__)

READS = 20_000
INDEX = pb.IndexMetadataRequest(index_id="web-logs")


def reader(client: MetastoreClient, **options: Any) -> Callable[[int], Awaitable[Response[Any]]]:
    async def read(_number: int) -> Response[pb.IndexMetadataResponse]:
        return await client.rpc.index_metadata(INDEX, timeout=10, **options)

    return read


async def test_no_read_fails_while_replicas_are_killed_and_frozen(
    cluster: Cluster, client: MetastoreClient
) -> None:
    replicas = cluster.of(Role.READ_REPLICA)

    async def wait_until_serving(node: NodeProcess, expected: bool) -> None:
        await client.wait_until(
            lambda backends: any(
                one.address == node.address and (one.reason == "eligible") is expected
                for one in backends
            ),
            timeout=60,
        )

    async with Load(reader(client)).running() as load:
        turns = 0
        while turns < len(replicas) or load.calls < scaled(READS):
            node, other = (replicas[(turns + offset) % len(replicas)] for offset in (0, 1))
            turns += 1
            node.kill()
            await wait_until_serving(node, expected=False)
            await load.go_on()
            node.start()
            await node.wait_ready(60)
            await wait_until_serving(node, expected=True)
            other.freeze()
            try:
                await wait_until_serving(other, expected=False)
                served = await load.go_on()
                assert other.node_id not in {node_id for node_id, _ in served}
            finally:
                other.thaw()
            await wait_until_serving(other, expected=True)
    log.info("killed and frozen %d times: %s", turns, load)
    assert load.failures == []
    assert load.calls >= scaled(READS)
    assert load.routes()["replica"] > 0.8 * load.calls


@asynccontextmanager
async def gossip_client(cluster: Cluster) -> AsyncIterator[MetastoreClient]:
    """Lend a client that finds the nodes as a router does: as a member of their cluster."""
    config = NodeConfig(
        Role.ROUTER,
        cluster_id=cluster.cluster_id,
        node_id="finder",
        gossip_interval=0.25,
        gossip_listen_port=0,
        peer_seeds=tuple(node.gossip_address for node in cluster.nodes[:2]),
    )
    membership = Membership(config)
    await membership.open()
    try:
        members = MembershipDiscovery(membership)
        async with MetastoreClient(backend_source=members, allow_writes=True) as client:
            yield client
    finally:
        await membership.close()


async def test_no_call_fails_while_all_nodes_are_restarted(
    cluster: Cluster, client: MetastoreClient
) -> None:
    async with gossip_client(cluster) as finder:
        await cluster.wait_connected(finder)
        numbers = itertools.count()

        def read_and_write(by: MetastoreClient) -> Callable[[int], Awaitable[Response[object]]]:
            async def call(number: int) -> Response[object]:
                if number % 4:
                    return await by.rpc.index_metadata(INDEX, timeout=10)
                request = create_request(f"restart-{next(numbers)}")
                return await by.rpc.create_index(request, timeout=10)

            return call

        fixed, found = (Load(read_and_write(by), callers=8) for by in (client, finder))
        async with fixed.running(), found.running():
            for node in cluster.nodes:
                assert await node.terminate() == 0, node.log_tail()
                node.start()
                await node.wait_ready(60)
                await fixed.go_on()
                await found.go_on()
    log.info("fixed addresses: %s", fixed)
    log.info("found by gossip: %s", found)
    assert fixed.failures == []
    assert found.failures == []


# All tables but the one that reads need.
_PARTIAL = """
DO $$ DECLARE name text; BEGIN
    CREATE SCHEMA IF NOT EXISTS partial;
    FOR name IN SELECT tablename FROM pg_tables WHERE schemaname = 'public' LOOP
        IF name <> 'indexes' THEN
            EXECUTE format('CREATE OR REPLACE VIEW partial.%I AS TABLE public.%I', name, name);
        END IF;
    END LOOP;
END $$
"""


@asynccontextmanager
async def failing(cluster: Cluster, *servers: PostgresServer) -> AsyncIterator[None]:
    """Have servers answer the questions that nodes check them by, and fail every read."""
    await cluster.pair.primary.execute(_PARTIAL, database=DATABASE)
    await cluster.pair.wait_caught_up()
    for server in servers:
        await server.execute("ALTER SYSTEM SET search_path = 'partial'")
        await server.execute("SELECT pg_reload_conf()")
        await server.wait_until("SELECT current_setting('search_path') = 'partial'")
    try:
        yield
    finally:
        for server in servers:
            await server.execute("ALTER SYSTEM RESET search_path")
            await server.execute("SELECT pg_reload_conf()")


async def test_failing_databases_cause_neither_a_storm_nor_flapping(cluster: Cluster) -> None:
    # With a bound the client judges replicas, and their nodes do not repeat reads themselves.
    observer, options = create_autospec(ClientObserver, instance=True), ClientOptions(max_lag=10.0)
    async with cluster.client(observer=observer, options=options) as client:
        await cluster.wait_connected(client)
        # The local copy would answer other reads.
        read = reader(client, metadata=[("x-metastore-want-lsn", "true")])
        for servers in (cluster.pair.standbys[:1], (*cluster.pair.standbys, cluster.pair.primary)):
            observer.reset_mock()
            started = time.monotonic()
            async with failing(cluster, *servers), Load(read).running() as load:
                await load.reach(scaled(READS) // 4)
            attempts = observer.attempt_finished.call_count
            ejections = observer.ejected.call_count
            log.info(
                "%d servers fail: %d attempts, %d ejections, %s",
                len(servers),
                attempts,
                ejections,
                load,
            )
            if len(servers) == 1:
                assert load.failures == []
                # The first ones are in flight together.
                assert attempts < 1.02 * load.calls + 30
                # Each ejection is twice as long as the last one, up to the longest.
                assert 0 < ejections < 8 + (time.monotonic() - started) / (MAX_BACKOFF_SECONDS / 2)
            else:
                assert attempts < 1.2 * load.calls + 3 * MAX_BACKEND_FAILURES
                assert ejections == 0
                assert load.failures
