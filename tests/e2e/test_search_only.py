"""A cluster that only searches, on the database of another one; and a router for writers."""

from __future__ import annotations

import asyncio
import logging
import subprocess
import sys
import time

import aiohttp
import grpc
import pytest

from proxy.cli.demo.processes import scratch_directory
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.roles import Role
from tests.e2e.searcher import INDEX, service_pool
from tests.support.cluster import Cluster, cluster_of, create_request
from tests.support.plain import PlainClient
from tests.support.waiting import until

log = logging.getLogger(__name__)

# Quickwit's, in seconds.
INTERVAL = 1.0


async def test_a_replica_node_alone_is_the_metastore_of_a_cluster_that_searches(
    cluster: Cluster,
) -> None:
    """Quickwit's searchers start only once a member offers the service `metastore`."""
    uri, interval = cluster.pair.standby_uri("quickwit"), round(1000 * INTERVAL)
    async with cluster_of(cluster.pair, scratch_directory(), gossip_interval_ms=interval) as made:
        node = made.add("search-1", Role.READ_REPLICA, uri, proxy={"search_only": True})
        async with (
            service_pool(made, INTERVAL, "metastore") as writers,
            service_pool(made, INTERVAL, "metastore_read_replica") as readers,
            PlainClient(node.address) as client,
        ):
            node.start()
            await node.wait_ready()
            started = time.monotonic()
            await until(lambda: writers.addresses == readers.addresses == {node.address})
            log.info("offers both services after %.2f s", time.monotonic() - started)
            _, facts = await client.call("IndexMetadata", INDEX)
            assert facts["x-metastore-served-by"] == "search-1"
            assert float(facts["x-metastore-lag"]) < 5
            assert "x-metastore-route" not in facts
            with pytest.raises(grpc.aio.AioRpcError, match="is search-only") as refused:
                await client.call("CreateIndex", create_request("none"))
            # Quickwit's nodes do not repeat such a call.
            assert refused.value.code() is grpc.StatusCode.PERMISSION_DENIED
            command = [sys.executable, "-m", "proxy", "status", "--node", node.gossip_address]
            shown = await asyncio.to_thread(
                subprocess.run, command, capture_output=True, text=True, check=False
            )
            assert shown.returncode == 0, shown
            assert "This cluster is search-only" in shown.stdout
            assert "No problems detected." in shown.stdout
            # The alert for a lost primary looks at nodes that have this series.
            async with aiohttp.request("GET", f"{node.rest_url}/metrics") as answer:
                assert "metastore_proxy_fallbacks_in_flight" not in await answer.text()


async def test_a_router_that_offers_metastore_answers_from_the_primary(cluster: Cluster) -> None:
    """As its callers read right after they write."""
    router = cluster.add_router({"router": {"advertise_as": "metastore"}})
    try:
        router.start()
        await router.wait_ready()
        async with PlainClient(router.address) as client:
            await cluster.pair.pause_replay()
            await client.call("CreateIndex", create_request("just-made"))
            for _ in range(5):
                await client.call("IndexMetadata", pb.IndexMetadataRequest(index_id="just-made"))
    finally:
        await cluster.pair.resume_replay()
        router.kill()
        cluster.nodes.remove(router)
