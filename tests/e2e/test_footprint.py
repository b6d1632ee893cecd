"""What a node without calls costs the machine, beside a Python process that does nothing."""

from __future__ import annotations

import asyncio
import logging
import os
import resource
import subprocess
import sys
import time
from contextlib import AsyncExitStack
from typing import Final

import psutil
import pytest

from proxy.client import MetastoreClient
from tests.support.cluster import own_cluster
from tests.support.processes import NodeProcess

pytestmark = pytest.mark.background

log = logging.getLogger(__name__)

TICKS: Final = os.sysconf("SC_CLK_TCK")
IDLE_SECONDS: Final = 15
CLIENTS: Final = 50
# Quickwit's gossip interval, and our own defaults.
GOSSIP_INTERVAL_MS: Final = 1000
PROXY: Final = {"heartbeat_interval": "1s", "probe_interval": "1s", "max_lag": "10s"}


def processor_time(node: NodeProcess) -> float:
    """Return the seconds of a core that a node has used."""
    with open(f"/proc/{node.pid}/stat", encoding="ascii") as stat:
        fields = stat.read().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS


def bare_process() -> float:
    """Return the seconds of a core that the import of the two libraries takes."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run([sys.executable, "-c", "import grpc, asyncpg"], check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


async def measure(nodes: list[NodeProcess], what: str) -> list[float]:
    """Return the seconds of a core that each node uses within `IDLE_SECONDS`."""
    before = [processor_time(node) for node in nodes]
    await asyncio.sleep(IDLE_SECONDS)
    used = [processor_time(node) - start for node, start in zip(nodes, before, strict=True)]
    for node, seconds in zip(nodes, used, strict=True):
        log.info("%s: %.2f%% of a core %s", node.name, 100 * seconds / IDLE_SECONDS, what)
    return used


def count_connections(node: NodeProcess) -> int:
    """Return how many connections from this process a node has."""
    port = int(node.address.rpartition(":")[2])
    found = psutil.Process().net_connections("tcp")
    return sum(1 for one in found if one.raddr and one.raddr.port == port)


async def test_a_node_starts_fast_and_idles_cheaply() -> None:
    async with own_cluster(gossip_interval_ms=GOSSIP_INTERVAL_MS) as cluster:
        nodes = [cluster.add_metastore(proxy=PROXY), cluster.add_replica(proxy=PROXY)]
        bare = bare_process()
        for node in nodes:
            started = time.monotonic()
            node.start()
            await node.wait_ready()
            used, seconds = processor_time(node), time.monotonic() - started
            log.info("%s: ready after %.2f s, %.2f s of a core", node.name, seconds, used)
            assert used < 6 * bare, bare
        # Until they know each other.
        await asyncio.sleep(3)
        idle = await measure(nodes, "when idle")
        # 1% of a core, where the libraries take 0.15 s.
        assert max(idle) < bare, bare
        async with AsyncExitStack() as clients:
            for _ in range(CLIENTS):
                await clients.enter_async_context(MetastoreClient(nodes[1].address))
            # Until the clients are idle as well.
            await asyncio.sleep(3)
            used = await measure(nodes, f"with {CLIENTS} idle clients")
            assert [count_connections(node) for node in nodes] == [CLIENTS, CLIENTS]
        assert max(used) < 2 * bare, bare
    log.info("a bare process takes %.2f s of a core", bare)
