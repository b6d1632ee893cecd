"""A cluster with two indexers whose database fails over, and an operator who follows the page."""

from __future__ import annotations

import asyncio
import json
import re
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final

import pytest

from proxy.roles import Role
from tests.docs.pages import ROOT, blocks
from tests.monitoring.prometheus import PrometheusServer
from tests.postgres.support import Network
from tests.quickwit import guide
from tests.quickwit.conftest import QuickwitLauncher, Reporter
from tests.quickwit.guide import TIMEOUT_SECONDS, Operator, write_program
from tests.quickwit.incident import FIRST_TIMESTAMP, LAST_PUBLISHED_NUMBER, Feed, Incident
from tests.quickwit.workload import search_numbers
from tests.support.cluster import DATABASE, Cluster
from tests.support.endpoints import read_text
from tests.support.quickwit import QuickwitProcess
from tests.support.waiting import until

PAGE: Final = ROOT / "docs" / "failover.md"
ALERT: Final = 'ALERTS{alertname="MetastoreProxyShardsMissing", alertstate="firing"}'
LOST_LINE: Final = re.compile(r"ERROR.* shard_id=(\w+) (?:lost_)?documents=(\d+)")
PLAN_ROW: Final = re.compile(r"^\w+ +(\w+) +\S+ +(?:missing|behind) +(\w+) +(\d+)$", re.MULTILINE)


def page_script(text: str) -> str:
    """Return the page's code block for hosts that contains a text."""
    (script,) = (
        block.text for block in blocks(PAGE) if text in block.text and "kubectl" not in block.text
    )
    return script


@dataclass
class Failover(Incident):
    """`address` is the primary database's, which a failover moves to the standby."""

    address: Network
    indexers: list[QuickwitProcess]
    prometheus: PrometheusServer

    async def last_published(self, feed: Feed) -> int:
        # The primary database may be the promoted standby by now.
        server = self.cluster.pair.primary
        if server.pid is None:
            server = self.cluster.pair.standby
        return await server.value(LAST_PUBLISHED_NUMBER, feed.index_id, database=DATABASE)

    async def promote(self) -> None:
        """Step 2, after the primary database has stopped."""
        pair = self.cluster.pair
        (query,) = re.findall(r"```sql\n(.+?)```", PAGE.read_text("utf-8"), re.DOTALL)
        assert await pair.standby.value(query)
        assert await pair.standby.value("SELECT pg_catalog.pg_promote()")
        self.address.targets = [Network.target(pair.standby_uri())]

    async def stop_control_plane(self) -> None:
        """Step 1."""
        await guide.stop(self.control_plane)

    async def reopen_shards(self) -> dict[str, tuple[str, int]]:
        """Step 3. Return the plan's `QUEUED` and `LOST` by shard."""
        (replica,) = self.cluster.nodes_with_role(Role.READ_REPLICA)
        script = page_script("reopen-shards").rstrip()
        script = script.replace("localhost:7380", f"127.0.0.1:{replica.rest_port}")
        documented_uri = "'postgresql://quickwit_rw@primary:5432/quickwit'"
        script = script.replace(documented_uri, self.cluster.pair.standby_uri(DATABASE))

        async def print_plan() -> str | None:
            output = await self.operator.run(f"{script} || true")
            return None if "no primary node can confirm" in output else output

        plan = await until(print_plan, timeout=TIMEOUT_SECONDS)
        running = sorted(node.name for node in self.indexers if node.pid is not None)
        assert f"Indexers:  {', '.join(running)}\n" in plan
        if len(running) == len(self.indexers):
            assert "The database lists every queue" in await self.operator.run(f"{script} --yes")
        else:
            output = await self.operator.run(f"{script} --yes || echo failed")
            assert "has not listed its queues" in output
            assert output.rstrip().endswith("failed")
        return {shard: (queued, int(lost)) for shard, queued, lost in PLAN_ROW.findall(plan)}

    async def start_control_plane(self) -> None:
        """Step 4. An indexer that was down can then start too."""
        for node in (self.control_plane, *self.indexers):
            if node.pid is None:
                await guide.start(node)

    async def read_logs(self) -> str:
        """Step 5, with the logs of all nodes in place of the journal."""
        directory = self.cluster.directory
        logs = (
            f"cat {directory}/quickwit-*.log {directory}/replica-*.log {directory}/metastore-*.log"
        )
        write_program(directory / "bin" / "journalctl", f"{logs} 2> /dev/null")
        return await self.operator.run(f"{page_script('journalctl').rstrip()} || true")

    async def count_lost(self) -> Counter[str]:
        """Return the highest count that any node has logged for each shard."""
        counts: Counter[str] = Counter()
        for shard_id, documents in LOST_LINE.findall(await self.read_logs()):
            counts |= Counter({shard_id: int(documents)})
        return counts

    async def searchable(self, feed: Feed, required: set[int]) -> Counter[int]:
        """Return the documents, once some are searchable and the count has settled."""
        found: Counter[int] = Counter()

        async def has_settled() -> bool:
            nonlocal found
            earlier = found
            await asyncio.sleep(4)
            found = await search_numbers(self.searcher, feed.index_id)
            return found == earlier and found.keys() >= required

        await until(has_settled, lambda: sorted(required - found.keys()), timeout=TIMEOUT_SECONDS)
        return found

    async def resend(self, feed: Feed, numbers: set[int]) -> None:
        """Step 6."""
        documents = [{"number": item, "timestamp": FIRST_TIMESTAMP + item} for item in numbers]
        await feed.send("\n".join(map(json.dumps, documents)))

    async def send_through_another_node(self, feed: Feed) -> None:
        """Step 7, after the control plane has deleted a shard that it had just opened."""
        assert any("shard not found" in node.log_path.read_text() for node in self.indexers)
        usual = feed.send
        path = f"/api/v1/{feed.index_id}/ingest"
        feed.send = lambda body: self.indexer.request("POST", path, data=body)
        assert await feed.send_batch()
        feed.send = usual
        self.report(f"{feed.index_id}: rejected until another node received a document")

    async def status(self) -> str:
        (replica,) = self.cluster.nodes_with_role(Role.READ_REPLICA)
        return await read_text(replica, "/status.txt")

    async def has_paged(self) -> bool:
        """Return whether the alert has ever fired."""
        return bool(await self.prometheus.query(f"last_over_time({ALERT}[1h])"))


@asynccontextmanager
async def failover_cluster(
    cluster: Cluster, quickwit: QuickwitLauncher, report: Reporter, metastore: str
) -> AsyncIterator[Failover]:
    """Start a cluster whose primary node is `quickwit` or `ours`, with a cache of the standby."""
    async with Network(cluster.pair.primary_uri(DATABASE)).run() as address:
        cluster.add_replica()
        cluster.add_router()
        if metastore == "ours":
            cluster.add("metastore-1", Role.METASTORE, address.uri)
        else:
            await quickwit.start(cluster, "metastore", metastore_uri=address.uri)
        await cluster.start()
        control_plane = await quickwit.start(cluster, "control_plane")
        indexers = [await quickwit.start(cluster, "indexer") for _ in range(2)]
        searcher = await quickwit.start_searcher(cluster)
        async with PrometheusServer(cluster.directory, cluster.nodes) as prometheus:
            yield Failover(
                cluster=cluster,
                operator=Operator(cluster),
                control_plane=control_plane,
                indexer=indexers[0],
                searcher=searcher,
                report=report,
                address=address,
                indexers=indexers,
                prometheus=prometheus,
            )


@pytest.fixture(params=["quickwit", "ours"])
async def failover(
    cluster: Cluster, quickwit: QuickwitLauncher, report: Reporter, request: pytest.FixtureRequest
) -> AsyncIterator[Failover]:
    async with failover_cluster(cluster, quickwit, report, request.param) as failover:
        yield failover
