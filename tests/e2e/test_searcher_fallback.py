"""`metastore` nodes stand in for the nodes of replicas, as a Quickwit searcher sees it."""

from __future__ import annotations

import asyncio
import logging
import time

import aiohttp
import pytest

from tests.e2e.searcher import Searcher, service_pool
from tests.support.cluster import SCALE, create_request, own_cluster
from tests.support.plain import PlainClient
from tests.support.processes import NodeProcess
from tests.support.waiting import until

pytestmark = pytest.mark.timing

log = logging.getLogger(__name__)

# Quickwit's default.
GOSSIP_INTERVAL_MS = 1000
# A machine that runs other tests as well is late.
LATE = 1.0 if SCALE >= 1 else 2.0


async def wait_said(node: NodeProcess, path: str, text: str) -> None:
    """Wait until a node says something over HTTP: its status is a second old at most."""
    async with aiohttp.ClientSession() as http:

        async def is_said() -> bool:
            async with http.get(f"{node.rest_url}/{path}") as answer:
                return text in await answer.text()

        await until(is_said)


async def test_searchers_always_have_a_node_to_read_from() -> None:
    async with own_cluster(gossip_interval_ms=GOSSIP_INTERVAL_MS) as cluster:
        metastores = [cluster.add_metastore(), cluster.add_metastore()]
        replica = cluster.add_replica()
        for node in metastores:
            node.start()
        for node in metastores:
            await node.wait_ready()
        async with PlainClient(metastores[0].address) as client:
            await client.call("CreateIndex", create_request("web-logs"))
        primaries = {node.address for node in metastores}
        async with service_pool(cluster, GOSSIP_INTERVAL_MS / 1000) as pool:

            async def wait_for(addresses: set[str], seconds: float, why: str) -> None:
                started = time.monotonic()
                await until(lambda: pool.addresses == addresses, lambda: pool.changes, timeout=60)
                taken = pool.changes[-1][0] - started
                log.info("%s: %.1f s; %s", why, taken, searcher.cost(started))
                assert taken < LATE * seconds, why

            searcher = Searcher(pool=pool)
            await wait_for(primaries, 10, "there never was a replica's node")
            async with searcher.running():
                replica.start()
                await replica.wait_ready()
                await wait_for({replica.address}, 5, "the first replica's node is ready")

                stopping = asyncio.create_task(replica.terminate())
                await wait_for(primaries, 3, "the last replica's node was stopped")
                assert await stopping == 0
                for node in metastores:
                    await wait_said(
                        node, "status.txt", "Searches are served by the primary database"
                    )
                    await wait_said(node, "metrics", "metastore_proxy_searcher_fallback 1.0")

                replica.start()
                await replica.wait_ready()
                await wait_for({replica.address}, 5, "it is back")
                assert not any(search.error for search in searcher.searches)
                await wait_said(metastores[0], "metrics", "metastore_proxy_searcher_fallback 0.0")

                replica.kill()
                await wait_for(primaries, 12, "it crashed")
        for node in metastores:
            lines = [line for line in node.log_tail(1000).splitlines() if "searchers read" in line]
            assert len(lines) == 5, lines
            # A cluster that never had such a node has lost nothing.
            assert [" WARN" in line for line in lines] == [False, False, True, False, True]
