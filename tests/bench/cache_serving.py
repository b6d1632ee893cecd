"""Node CPU and latency of cached reads."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from functools import partial
from statistics import median
from typing import Final

from proxy.cli.demo.processes import ChildProcess
from tests.bench import corpus
from tests.bench.caller import Caller
from tests.bench.corpus import LARGE_INDEX, SMALL_INDEX
from tests.bench.environment import STANDARD_SPLITS, Environment
from tests.bench.load_generator import Replay
from tests.bench.measurement import Contender, compare_cpu_ms, cpu_seconds, peak_memory_mib
from tests.bench.report import Report
from tests.bench.sizes import sized
from tests.support.endpoints import read_metric
from tests.support.optional import present
from tests.support.processes import NodeProcess


@dataclass(frozen=True)
class Case:
    """A request, the load it is measured under, and the highest acceptable CPU ratio."""

    name: str
    request: corpus.Request
    count: int
    limit: float
    concurrency: int = 16

    @property
    def requests(self) -> int:
        """The number of requests in one round."""
        return sized(self.count, smoke=self.concurrency)


TEN_SPLITS: Final = corpus.list_splits(SMALL_INDEX)
ONE_HOUR: Final = corpus.list_splits(LARGE_INDEX, corpus.last_hour(STANDARD_SPLITS))
ALL_SPLITS: Final = corpus.list_splits(LARGE_INDEX)

BASELINE_CASES: Final = (
    Case("IndexMetadata", corpus.index_metadata(), count=1500, limit=3.4),
    Case("ListIndexesMetadata, one index", corpus.list_indexes("logs-1"), count=1500, limit=3.9),
    Case("ListSplits, 10 splits", TEN_SPLITS, count=1500, limit=4.6),
    Case("ListSplits, one hour", ONE_HOUR, count=300, limit=5.9),
    Case("ListSplits, 100,000 splits", ALL_SPLITS, count=2, concurrency=2, limit=7.9),
)
SQL_CASES: Final = (
    Case("ListSplits, one hour", ONE_HOUR, count=80, limit=0.5),
    Case(
        "ListIndexesMetadata, 10,000 indexes",
        corpus.list_indexes("*"),
        count=2,
        concurrency=2,
        limit=0.8,
    ),
)
LARGE_LISTS: Final = 8
LATENCY_SAMPLES: Final = sized(200, smoke=5)
CONCURRENT_SEARCHES: Final = sized(180, smoke=10)
SEARCH_INTERVAL_SECONDS: Final = 0.01
MISSES_METRIC: Final = "metastore_proxy_cache_misses_total"


async def run(environment: Environment, report: Report) -> None:
    """Compare a caching node with a server that sends prebuilt bytes, and with the SQL path."""
    async with environment.deploy() as deployment:
        node = await deployment.start_cached_replica()
        uncached = await deployment.start_uncached_replica()
        baseline, address = deployment.start_baseline("tests.bench.prebuilt_baseline", node.address)
        misses_before = await read_metric(node, MISSES_METRIC)

        async def compare(case: Case, other: Contender, other_name: str) -> None:
            cost, baseline_cost = await compare_cpu_ms(
                await _contender(case, node, node.address),
                other,
                rounds=environment.settings.rounds,
                requests=case.requests,
            )
            name = f"Node CPU, cached vs. {other_name}: {case.name}"
            report.add_ratio(name, cost, baseline_cost, "ms", limit=case.limit)

        for case in BASELINE_CASES:
            await compare(case, await _contender(case, baseline, address), "prebuilt")
        for case in SQL_CASES:
            await compare(case, await _contender(case, uncached, uncached.address), "SQL")
        await _measure_latency_under_load(node, report)

        # `Replay` raises if any of these is rejected.
        burst = await Replay.prepare(node.address, ONE_HOUR)
        started = time.monotonic()
        await burst.run(CONCURRENT_SEARCHES, CONCURRENT_SEARCHES)
        report.add("Time to serve 180 concurrent one-hour lists", time.monotonic() - started, "s")

        misses = await read_metric(node, MISSES_METRIC) - misses_before
        report.add("Cache misses in this suite", misses, "", limit=0)
        report.add("Peak node memory", peak_memory_mib(present(node.pid)), "MiB", limit=170)


async def _contender(case: Case, server: ChildProcess, address: str) -> Contender:
    replay = await Replay.prepare(address, case.request)
    work = partial(replay.run, case.requests, case.concurrency)
    return Contender(work, partial(cpu_seconds, present(server.pid)))


async def _measure_latency_under_load(node: NodeProcess, report: Report) -> None:
    large_list = await Replay.prepare(node.address, ALL_SPLITS)

    async def time_search() -> float:
        await asyncio.sleep(SEARCH_INTERVAL_SECONDS)
        started = time.perf_counter()
        await caller.drain(TEN_SPLITS)
        return 1000 * (time.perf_counter() - started)

    async with Caller(node.address) as caller:
        idle = [await time_search() for _ in range(LATENCY_SAMPLES)]
        async with large_list.in_background(LARGE_LISTS):
            loaded = [await time_search() for _ in range(LATENCY_SAMPLES)]
    name = "Median latency of 10 splits, beside eight large lists vs. idle"
    report.add_ratio(name, median(loaded), median(idle), "ms", limit=9)
