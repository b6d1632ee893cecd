"""Databases that go away and come back, under nodes that go on."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator

import pytest

from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.roles import Role
from tests.e2e.conftest import locked, wait_reason
from tests.postgres.support import Network
from tests.support.cluster import DATABASE, Cluster, create_request, own_cluster, scaled
from tests.support.load import Load
from tests.support.plain import PlainClient
from tests.support.processes import PostgresServer
from tests.support.waiting import until

log = logging.getLogger(__name__)

INDEX = pb.IndexMetadataRequest(index_id="web-logs")
MINUTE = 60
AWAY = 3.0


async def test_a_node_whose_database_stays_away_says_so_and_comes_back(cluster: Cluster) -> None:
    metastores = cluster.of(Role.METASTORE)
    started = time.monotonic()
    await cluster.pair.primary.stop()
    try:
        for node in metastores:
            # A server that shuts down says so first.
            reason = await wait_reason(node, "Connect call failed")
            assert f"127.0.0.1:{cluster.pair.primary.port}" in reason
            assert cluster.pair.password not in reason
        async with cluster.client() as client:
            answer = await client.rpc.index_metadata(INDEX)
            assert answer.route == "replica"
        await asyncio.sleep(max(0, scaled(MINUTE) - (time.monotonic() - started)))
    finally:
        await cluster.pair.primary.start()
    for node in metastores:
        await node.wait_ready()
    async with PlainClient(metastores[0].address) as client:
        await client.call("CreateIndex", create_request("after-the-outage"))


async def test_nodes_whose_standby_is_away_complain_of_nothing_else(cluster: Cluster) -> None:
    """They look for each other's help, and must not take each other for faulty."""
    replicas = cluster.of(Role.READ_REPLICA)
    lines = [len(node.log_tail(100_000).splitlines()) for node in replicas]

    def warnings() -> list[list[str]]:
        return [
            [line for line in node.log_tail(100_000).splitlines()[count:] if " INFO " not in line]
            for node, count in zip(replicas, lines, strict=True)
        ]

    await cluster.pair.standby.stop()
    try:
        await until(lambda: all(warnings()))
        # Several times as long as they take to look at their database and at each other.
        await asyncio.sleep(3)
    finally:
        await cluster.pair.standby.start()
    await cluster.pair.wait_caught_up()
    assert [line for found in warnings() for line in found if "proxy.postgres" not in line] == []


async def test_connections_that_a_nat_dropped_cost_a_second(cluster: Cluster) -> None:
    async with Network(cluster.pair.primary_uri(DATABASE)).run() as network:
        node = cluster.add("behind-nat", Role.METASTORE, network.uri, proxy={"gossip": False})
        try:
            node.start()
            await node.wait_ready()
            async with PlainClient(node.address) as client:

                async def slowest_call() -> float:
                    started = time.monotonic()
                    await client.call("IndexMetadata", INDEX)
                    return time.monotonic() - started

                # So many that several connections are open.
                usual = max(await asyncio.gather(*(slowest_call() for _ in range(20))))
                # The pool tests connections that were idle for more than a second.
                await asyncio.sleep(1.2)
                network.drop_connections()
                for _ in range(12):
                    assert await slowest_call() < 1.5 + 2 * usual
        finally:
            await node.terminate()
            cluster.nodes.remove(node)


async def test_a_read_stays_with_a_database_that_is_slow_but_not_with_a_frozen_one(
    cluster: Cluster,
) -> None:
    standby, forwarding = cluster.pair.standby, cluster.of(Role.READ_REPLICA)[1]
    async with PlainClient(forwarding.address) as client:
        async with locked(cluster):
            await standby.wait_until(
                "SELECT count(*) > 0 FROM pg_locks WHERE mode = 'AccessExclusiveLock'"
            )
            # Another node would be asked after half of the time.
            read = asyncio.create_task(client.call("IndexMetadata", INDEX, timeout=5.0))
            await asyncio.sleep(3.0)
        _, facts = await read
        assert facts["x-metastore-served-by"] == forwarding.node_id
        standby.pause()
        try:
            _, facts = await client.call("IndexMetadata", INDEX, timeout=7.0)
            # By a primary's node, or by the copy of the other replica's.
            assert facts["x-metastore-served-by"] != forwarding.node_id
        finally:
            standby.resume()
    await forwarding.wait_ready()


@pytest.fixture
async def synchronous() -> AsyncIterator[Cluster]:
    """A cluster whose writes are acknowledged once the standby has them."""
    async with own_cluster() as made:
        primary = made.pair.primary
        await primary.execute("ALTER SYSTEM SET synchronous_standby_names = 'standby1'")
        await primary.execute("SELECT pg_reload_conf()")
        yield made


async def test_writes_follow_a_promotion_and_never_go_back(synchronous: Cluster) -> None:
    old, new = synchronous.pair.primary, synchronous.pair.standby
    both = f"127.0.0.1:{old.port},127.0.0.1:{new.port}"
    uri = old.uri(DATABASE).replace(f"127.0.0.1:{old.port}", both)
    node = synchronous.add("metastore-1", Role.METASTORE, uri)
    await synchronous.start()
    acknowledged: set[str] = set()

    async def written(server: PostgresServer) -> set[str]:
        return set(await server.value("SELECT array_agg(index_id) FROM indexes", database=DATABASE))

    async with PlainClient(node.address) as client:

        async def write(number: int) -> None:
            await client.call("CreateIndex", create_request(f"write-{number}"), timeout=15)
            acknowledged.add(f"write-{number}")

        async with Load(write, callers=4).running() as load:
            await load.reach(20)
            # The old primary goes on, and takes writes that it does not acknowledge.
            await synchronous.pair.promote()
            promoted, before = time.monotonic(), await written(new)
            while len(await written(new)) < len(before) + 20:
                assert time.monotonic() < promoted + 60, load
            log.info("20 writes %.1f s after the promotion: %s", time.monotonic() - promoted, load)
            # From now on it would acknowledge them, and the new one goes away for a while.
            await old.execute("ALTER SYSTEM RESET synchronous_standby_names")
            await old.execute("SELECT pg_reload_conf()")
            left_behind = await written(old)
            await new.stop()
            await asyncio.sleep(AWAY)
            await new.start()
            await load.go_on(20)
    log.info("after the new primary was away: %s", load)
    assert await written(old) == left_behind
    assert acknowledged <= await written(new)
