"""The cost of searching ten databases from one node, compared with one that holds the same data.

No database has an `indexes` list, so every call needs all ten. The baseline is an ordinary replica
node, without `proxy.databases`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Final

import asyncpg

from proxy.roles import Role
from tests.bench import corpus
from tests.bench.environment import Deployment, Environment, wait_until_fresh
from tests.bench.load_generator import Replay
from tests.bench.measurement import Contender, compare_cpu_ms, cpu_seconds, peak_memory_mib
from tests.bench.report import Report, console
from tests.bench.sizes import sized
from tests.support.endpoints import read_metric
from tests.support.optional import present
from tests.support.processes import NodeProcess

DATABASE_COUNT: Final = sized(10, smoke=2)
# Each database has one of these, and a tenth of the empty indexes.
LARGE_INDEXES: Final = corpus.INDEX_UIDS[:DATABASE_COUNT]
BATCH_REQUESTS: Final = sized(300, smoke=20)
CONCURRENCY: Final = 16
IDLE_SECONDS: Final = sized(30, smoke=1)
MISSES_METRIC: Final = "metastore_proxy_cache_misses_total"
# A wildcard makes the response report the highest lag of all caches.
LAG_REQUEST: Final = corpus.list_indexes("missing-*")


async def run(environment: Environment, report: Report) -> None:
    """Load the same splits from ten databases and from one, and then compare the two nodes."""
    index_splits = environment.settings.splits // DATABASE_COUNT

    async def deploy(database: str, index_uids: Sequence[str]) -> Deployment:
        fill = partial(_fill, index_uids, index_splits)
        deployment = await stack.enter_async_context(environment.deploy_custom(database, fill))
        # This node only writes the heartbeat.
        await deployment.start_node(Role.METASTORE)
        return deployment

    async with AsyncExitStack() as stack:
        whole = await deploy("whole", corpus.INDEX_UIDS)
        parts = [
            await deploy(f"part_{number}", corpus.INDEX_UIDS[number::DATABASE_COUNT])
            for number in range(DATABASE_COUNT)
        ]
        union = await whole.add_search_only_replica([part.database for part in parts])
        single = await whole.add_node(Role.READ_REPLICA, search_only=True)
        nodes = (union, single)

        for node in nodes:
            node.start()
            with console.status("Loading the caches"):
                await wait_until_fresh(node, LAG_REQUEST)
        name = "Node CPU for the first load, ten databases vs. one"
        report.add_ratio(
            name, cpu_seconds(present(union.pid)), cpu_seconds(present(single.pid)), "s"
        )
        name = "Peak node memory during the first load, ten databases"
        report.add(name, peak_memory_mib(present(union.pid)), "MiB", limit=280)

        await _measure_searches(nodes, index_splits, environment.settings.rounds, report)
        await _measure_idle_cpu(whole, nodes, report)
        report.add(
            "Peak node memory, ten databases", peak_memory_mib(present(union.pid)), "MiB", limit=280
        )
        report.add("Peak node memory, one database", peak_memory_mib(present(single.pid)), "MiB")


async def _fill(index_uids: Sequence[str], splits: int, connection: asyncpg.Connection) -> None:
    await corpus.insert_indexes(connection, index_uids)
    for index_uid in LARGE_INDEXES:
        if index_uid in index_uids:
            await corpus.insert_splits(connection, [index_uid], splits)


async def _measure_searches(
    nodes: Sequence[NodeProcess], index_splits: int, rounds: int, report: Report
) -> None:
    async def count_misses() -> float:
        return sum([await read_metric(node, MISSES_METRIC) for node in nodes])

    async def compare(name: str, request: corpus.Request, limit: float | None = None) -> None:
        replays = [await Replay.prepare(node.address, request) for node in nodes]
        assert replays[0].response_bytes > 0, "the response is empty"
        contenders = [
            Contender(
                partial(replay.run, BATCH_REQUESTS, CONCURRENCY),
                partial(cpu_seconds, present(node.pid)),
            )
            for node, replay in zip(nodes, replays, strict=True)
        ]
        cost, baseline_cost = await compare_cpu_ms(
            *contenders, rounds=rounds, requests=BATCH_REQUESTS
        )
        report.add_ratio(
            f"Node CPU, ten databases vs. one: {name}", cost, baseline_cost, "ms", limit=limit
        )

    misses_before = await count_misses()
    hours = [corpus.list_splits(uid, corpus.last_hour(index_splits)) for uid in LARGE_INDEXES]
    # Use every cache, so that peak memory includes all their connections.
    for node in nodes:
        for request in hours:
            replay = await Replay.prepare(node.address, request)
            await replay.run(BATCH_REQUESTS, CONCURRENCY)
    await compare("ListSplits, one hour", hours[-1], limit=2.1)
    await compare("ListIndexesMetadata, one index", corpus.list_indexes("logs-9"))
    report.add("Cache misses in these searches", await count_misses() - misses_before, "", limit=0)


async def _measure_idle_cpu(
    deployment: Deployment, nodes: Sequence[NodeProcess], report: Report
) -> None:
    """Measure the CPU time of polls, probes and reconciliation, per database of each node."""

    async def percent_of_core(clock: Callable[[], float]) -> float:
        before = clock()
        started = time.monotonic()
        await asyncio.sleep(IDLE_SECONDS)
        return 100 * (clock() - before) / (time.monotonic() - started)

    union, single = nodes
    with console.status("Observing idle nodes"):
        union_node, single_node, union_database, single_database = await asyncio.gather(
            percent_of_core(partial(cpu_seconds, present(union.pid))),
            percent_of_core(partial(cpu_seconds, present(single.pid))),
            percent_of_core(partial(deployment.database_cpu_seconds, union)),
            percent_of_core(partial(deployment.database_cpu_seconds, single)),
        )
    for side, ten, one in (
        ("node", union_node, single_node),
        ("database", union_database, single_database),
    ):
        detail = f"{ten:.2f}% for ten databases, {one:.2f}% for one with the same data"
        name = f"Idle {side} CPU per database, of one core"
        report.add(name, ten / DATABASE_COUNT, "%", detail=detail)
