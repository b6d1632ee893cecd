"""How many of a real searcher's searches fail while one of two replica nodes keeps crashing.

Each kind of replica node has its own cluster. The clusters run at the same time, and take turns to
crash, so that they share the machine's conditions without competing for CPU to restart.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

from proxy.cli.demo.processes import HOST, ChildProcess, free_port, scratch_directory
from proxy.roles import Role
from tests.bench.environment import Deployment, Environment
from tests.bench.report import Report
from tests.bench.searcher_latency import can_search, ingest_small_index, running_quickwit
from tests.bench.sizes import sized
from tests.quickwit.workload import INDEX_ID, Phase, searches_at_fixed_rate
from tests.support.cluster import cluster_with_postgres
from tests.support.quickwit import QuickwitProcess
from tests.support.waiting import until
from tests.upgrade import releases

CRASHES: Final = sized(24, smoke=1)
PERIOD_SECONDS: Final = 15
# This outlasts a searcher's retries, which would otherwise reach the restarted node.
DOWN_SECONDS: Final = 5
SEARCHES_PER_SECOND: Final = 10
OUR_NODES: Final = "metastore-proxy"
# Not zero, because a searcher that checks liveness just too early can fail an unlucky search.
MAX_FAILED_PERCENT: Final = 0.5


@dataclass(frozen=True)
class SearchedCluster:
    """A searcher, and the replica node that crashes."""

    searcher: QuickwitProcess
    victim: ChildProcess
    start_victim: Callable[[], None]

    async def uses_victim(self) -> bool:
        """Return whether the searcher considers the victim ready."""
        members = await self.searcher.request("GET", "/api/v1/cluster")
        return self.victim.name in {member["node_id"] for member in members["ready_nodes"]}


async def run(environment: Environment, report: Report) -> None:
    """Compare our replica nodes with Quickwit's, and with those of `--baseline-python`."""
    settings = environment.settings
    if settings.quickwit is None:
        return
    pythons = {OUR_NODES: Path(sys.executable), "Quickwit's replica nodes": None}
    if settings.baseline_python is not None:
        python = settings.baseline_python.absolute()
        version = releases.run(str(python), "-I", "-m", "proxy", "--version").split()[-1]
        pythons[f"version {version}"] = python

    async with (
        environment.deploy_custom("crash_loop", lambda _: asyncio.sleep(0)) as deployment,
        AsyncExitStack() as stack,
    ):
        uri = deployment.postgres.uri(deployment.database)
        await ingest_small_index(settings.quickwit, deployment.cluster, uri)
        clusters = [
            await stack.enter_async_context(_cluster(settings.quickwit, deployment, python))
            for python in pythons.values()
        ]
        offset = PERIOD_SECONDS / len(clusters)
        phases = await asyncio.gather(
            *(_crash_loop(cluster, number * offset) for number, cluster in enumerate(clusters))
        )
    for name, phase in zip(pythons, phases, strict=True):
        report.add(
            f"Failed searches in {CRASHES} crashes: {name}",
            100 * len(phase.failures) / len(phase.seconds),
            "%",
            limit=MAX_FAILED_PERCENT if name == OUR_NODES else None,
            detail=str(phase),
        )


@asynccontextmanager
async def _cluster(
    binary: Path, deployment: Deployment, python: Path | None
) -> AsyncIterator[SearchedCluster]:
    """Start Quickwit's metastore, two replica nodes and a searcher.

    Args:
        python: The interpreter that runs our replica nodes, or None to use Quickwit's.
    """
    uri = deployment.postgres.uri(deployment.database)
    seed_port = free_port()
    shared = {"peer_seeds": [f"{HOST}:{seed_port}"], "gossip_interval_ms": 1000}
    async with (
        cluster_with_postgres(deployment.cluster.pair, scratch_directory(), **shared) as cluster,
        AsyncExitStack() as stack,
    ):
        quickwit = partial(running_quickwit, binary, cluster, **shared)
        await stack.enter_async_context(
            quickwit(["metastore"], metastore_uri=uri, gossip_listen_port=seed_port)
        )
        service = Role.READ_REPLICA.value
        replica: ChildProcess
        start: Callable[[], None]
        for name in ("survivor", "victim"):
            if python is None:
                config = {"metastore_read_replica_uri": uri, **shared}
                replica = QuickwitProcess(binary, cluster, name, [service], **config)
                start = replica.start
            else:
                replica = cluster.add(name, Role.READ_REPLICA, uri, proxy={"probe_interval": "1s"})
                # Without `-I`, it would import the working directory's code.
                command = [str(python), "-I", "-m", "proxy", "run", "--service", service]
                start = partial(replica.launch, command, replica.variables)
            stack.push_async_callback(replica.wait, 0)
            start()
            await replica.wait_ready()
        searcher = await stack.enter_async_context(
            quickwit(["searcher"], searcher={"use_metastore_read_replica": True})
        )
        await until(partial(can_search, searcher, f"{INDEX_ID}/search?query=*"), searcher.log_tail)
        yield SearchedCluster(searcher, replica, start)


async def _crash_loop(cluster: SearchedCluster, delay: float) -> Phase:
    """Wait for `delay` seconds, and then search while the victim crashes once per period."""
    await asyncio.sleep(delay)
    rng = Random(1)
    async with searches_at_fixed_rate(cluster.searcher, SEARCHES_PER_SECOND) as phase:
        for number in range(1, CRASHES + 1):
            await until(cluster.uses_victim, cluster.victim.log_tail)
            # The searcher checks liveness once per second, so vary the moment within that second.
            await asyncio.sleep(rng.random())
            await cluster.victim.wait(0)
            await asyncio.sleep(DOWN_SECONDS)
            cluster.start_victim()
            await asyncio.sleep(phase.started + number * PERIOD_SECONDS - time.monotonic())
    return phase
