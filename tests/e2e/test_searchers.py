"""Searches go on while databases are away: calls as Quickwit's nodes send them."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from typing import Any, Final

import grpc
import pytest

from proxy.cli.demo.processes import scratch_directory
from proxy.roles import Role
from tests.e2e.searcher import INDEX, Searcher
from tests.support.cluster import SCALE, Cluster, cluster_of, create_request, scaled
from tests.support.plain import PlainClient
from tests.support.postgres import create_schema
from tests.support.processes import NodeProcess
from tests.support.waiting import until

pytestmark = pytest.mark.timing

log = logging.getLogger(__name__)

# Seconds.
RESTART: Final = 3.0
OUTAGE: Final = max(6, scaled(60))
# The bound of the lag where there is no heartbeat; 10 s is what configurations have.
MAX_LAG: Final = 10 if SCALE >= 1 else 1
# The calls that wait for a database at once.
MAX_WAITING: Final = 100


@pytest.fixture
async def lonely(cluster: Cluster) -> AsyncIterator[NodeProcess]:
    """A replica's node that knows no other, and has no local copy."""
    uri = cluster.pair.standby_uri("quickwit")
    node = cluster.add(
        "lonely", Role.READ_REPLICA, uri, proxy={"gossip": False, "cache": {"enabled": False}}
    )
    try:
        node.start()
        await node.wait_ready()
        yield node
    finally:
        node.kill()
        cluster.nodes.remove(node)


async def test_calls_wait_for_a_database_that_restarts(
    cluster: Cluster, lonely: NodeProcess
) -> None:
    first, second = cluster.of(Role.METASTORE)
    servers = cluster.pair.primary, cluster.pair.standby
    async with PlainClient(first.address) as client:
        method: Any = client.channel.unary_unary(
            "/quickwit.metastore.MetastoreService/IndexMetadata"
        )
        callers = [Searcher(node.address) for node in (second, lonely)]
        async with callers[0].running(), callers[1].running():
            await until(lambda: all(caller.searches for caller in callers))
            for server in servers:
                await server.stop()
            stopped = time.monotonic()
            writing = asyncio.create_task(client.call("CreateIndex", create_request("meanwhile")))
            # One notices, and then more come than a node would take of one RPC otherwise.
            calls = [method(INDEX)]
            await asyncio.sleep(1.5)
            calls += [method(INDEX) for _ in range(MAX_WAITING + 9)]
            await asyncio.sleep(stopped + RESTART - time.monotonic())
            await until(lambda: sum(call.done() for call in calls) >= 9)
            for server in servers:
                await server.start()
            answers = await asyncio.gather(*calls, return_exceptions=True)
            await writing
        refused = [answer for answer in answers if isinstance(answer, BaseException)]
        # Other nodes forward calls to this one, too, and those that came first do not count.
        assert 9 <= len(refused) < 30
        for error in refused:
            assert isinstance(error, grpc.aio.AioRpcError)
            assert error.code() is grpc.StatusCode.UNAVAILABLE
            assert f"{MAX_WAITING} calls wait for the database already" in str(error.details())
    for caller in callers:
        log.info("%s", caller.cost(stopped))
        assert not [search for search in caller.searches if search.error]
        # By the first of three attempts.
        assert RESTART - 1 < max(search.seconds for search in caller.since(stopped)) < 9


async def test_searches_do_not_notice_that_the_standby_is_away(cluster: Cluster) -> None:
    replicas = cluster.of(Role.READ_REPLICA)
    names = {node.node_id for node in replicas}
    async with Searcher(*(node.address for node in replicas)).running() as searcher:
        await until(lambda: len(searcher.searches) >= 20)
        usual = max(search.seconds for search in searcher.searches)
        assert searcher.served.keys() == names
        stopped = time.monotonic()
        await cluster.pair.standby.stop()
        try:
            await asyncio.sleep(OUTAGE)
            searcher.served.clear()
        finally:
            await cluster.pair.standby.start()
        await until(lambda: names <= searcher.served.keys(), lambda: searcher.served)
    log.info("standby away for %d s: %s", OUTAGE, searcher.cost(stopped))
    searches = searcher.since(stopped)
    assert not [search for search in searches if search.error]
    assert max(search.seconds for search in searches) < usual + 0.5


async def test_a_replica_judges_its_lag_beside_quickwits_own_primaries(cluster: Cluster) -> None:
    """These write no heartbeat."""
    database, pair = "plain", cluster.pair
    await pair.create_database(database)
    await create_schema(pair.primary_uri(database))
    async with cluster_of(pair, scratch_directory()) as plain:
        proxy = {"heartbeat_interval": "0s", "max_lag": f"{MAX_LAG}s"}
        uris = pair.primary_uri(database), pair.standby_uri(database)
        primary = plain.add("primary", Role.METASTORE, uris[0], proxy=proxy)
        replica = plain.add("replica", Role.READ_REPLICA, uris[1], proxy=proxy)
        await plain.start()
        async with PlainClient(primary.address) as client:
            await client.call("CreateIndex", create_request("web-logs"))
            await pair.wait_caught_up()
            async with Searcher(replica.address).running() as searcher:
                # Nothing is written for longer than the bound.
                await until(lambda: searcher.served["replica"] > 10)
                searcher.served.clear()
                await asyncio.sleep(2 * MAX_LAG)
                assert searcher.served.keys() == {"replica"}
                await pair.pause_replay()
                try:
                    paused = time.monotonic()
                    for number in range(10 * 2 * MAX_LAG):
                        await client.call("CreateIndex", create_request(f"unseen-{number}"))
                        await asyncio.sleep(0.1)
                    searcher.served.clear()
                    await until(lambda: searcher.served.total() > 10)
                    assert searcher.served.keys() == {"primary"}
                finally:
                    await pair.resume_replay()
                searcher.served.clear()
                await until(lambda: searcher.served["replica"])
        log.info("replay paused: %s", searcher.cost(paused))
        assert not [search for search in searcher.searches if search.error]
