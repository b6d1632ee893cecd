"""Searches go on while no database is left."""

from __future__ import annotations

import asyncio
import time
from typing import Any, Final

import grpc

from proxy.roles import Role
from proxy.server.handler_chain import MIN_ATTEMPT_SECONDS
from tests.e2e.conftest import locked
from tests.e2e.searcher import INDEX, Searcher
from tests.support.cluster import SCALE, create_request, own_cluster, scaled
from tests.support.plain import PlainClient
from tests.support.processes import NodeProcess
from tests.support.waiting import until

OUTAGE: Final = scaled(60)
# The longest that a search may take; other tests share the processor.
LATE: Final = 0.3 if SCALE >= 1 else 2.0


async def _read(node: NodeProcess, **metadata: Any) -> dict[str, Any]:
    """Return the metadata of a node's answer, or the text of its error."""
    async with PlainClient(node.address) as client:
        try:
            _, facts = await client.call("IndexMetadata", INDEX, **metadata)
        except grpc.aio.AioRpcError as error:
            return {"error": error.details()}
        return facts


async def test_searches_go_on_without_a_database() -> None:
    async with own_cluster() as cluster:
        primary = cluster.add_metastore()
        replica = cluster.add_replica(proxy={"max_lag": "5s"})
        restarted = cluster.add_replica(proxy={"max_lag": "5s"})
        strict = cluster.add_replica(
            proxy={"max_lag": "5s", "serve_stale": False, "forward": False}
        )
        await cluster.start()
        async with PlainClient(primary.address) as client:
            await client.call("CreateIndex", create_request("web-logs"))

        async def all_have_copies() -> bool:
            answers = [await _read(node) for node in cluster.of(Role.READ_REPLICA)]
            names = {one["x-metastore-served-by"] for one in answers if "x-metastore-cache" in one}
            return len(names) == len(answers)

        await until(all_have_copies)
        async with Searcher(replica.address).running() as searcher:
            await until(lambda: len(searcher.searches) >= 20)
            stopped = time.monotonic()
            for server in (cluster.pair.primary, cluster.pair.standby):
                await server.kill()
            await restarted.terminate()
            restarted.start()

            async def is_refused() -> bool:
                return "error" in await _read(strict)

            await until(is_refused)
            await asyncio.sleep(stopped + OUTAGE - time.monotonic())

            async def is_stale() -> bool:
                return (await _read(replica)).get("x-metastore-route") == "stale"

            await until(is_stale)
            facts = await _read(replica)
            assert 5 < float(facts["x-metastore-lag"]) < time.monotonic() - stopped + 3
            bounded = await _read(replica, x_metastore_forwarded="1", x_metastore_max_lag="5")
            assert "has no database" in bounded["error"]
            await restarted.wait_ready()
            assert (await _read(restarted))["x-metastore-served-by"] == replica.node_id
            for server in (cluster.pair.primary, cluster.pair.standby):
                await server.start()

            async def is_fresh() -> bool:
                facts = await _read(replica)
                return "x-metastore-route" not in facts and "x-metastore-cache" in facts

            await until(is_fresh)
        searches = searcher.since(stopped)
        assert not [search for search in searches if search.error], searcher.cost(stopped)
        assert max(search.seconds for search in searches) < LATE, searcher.cost(stopped)


async def test_a_slow_primary_is_better_than_a_stale_copy() -> None:
    async with own_cluster() as cluster:
        primary, replica = cluster.add_metastore(), cluster.add_replica(proxy={"max_lag": "1s"})
        await cluster.start()
        await until(lambda: "the cache is in sync" in replica.log_tail(100))
        await cluster.pair.standby.kill()
        await until(lambda: "cannot serve from the database" in replica.log_tail(100))
        async with PlainClient(primary.address) as client:
            await client.call("CreateIndex", create_request("web-logs"))

        async def is_forwarded() -> bool:
            return (await _read(replica)).get("x-metastore-served-by") == primary.node_id

        await until(is_forwarded)
        async with locked(cluster):
            read = asyncio.create_task(is_forwarded())
            await asyncio.sleep(2 * MIN_ATTEMPT_SECONDS)
        assert await read
