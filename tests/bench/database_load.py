"""The load of a whole deployment on PostgreSQL, with Quickwit's read replicas and with ours.

The deployments run one after the other, so that every PostgreSQL process can be counted, including
background processes and sessions that have exited. Quickwit's side is measured at its best:

- Its database has neither our sync indexes nor a heartbeat.
- All splits belong to one index. With many indexes, Quickwit's query can get a much costlier plan.
- New splits are dated before the searched ranges, so its query does not have to skip them.

The splits have no files, so searches use the `search-plan` endpoint, which only lists them.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from statistics import linear_regression
from typing import Any, Final

import asyncpg

from proxy.cli.demo.processes import HOST, ChildProcess, free_port, scratch_directory
from proxy.roles import Role
from tests.bench import corpus
from tests.bench.caller import Caller, repeat
from tests.bench.charts import OUR_REPLICAS, QUICKWIT_REPLICAS
from tests.bench.environment import (
    STANDARD_SPLITS,
    SYNC_INDEXES,
    Deployment,
    Environment,
    wait_until_fresh,
)
from tests.bench.measurement import tree_cpu_seconds
from tests.bench.report import LoadComparison, Report, console
from tests.bench.searcher_latency import GOSSIP_INTERVAL_MS, can_search, running_quickwit
from tests.bench.sizes import sized
from tests.support.cluster import Cluster, cluster_with_postgres
from tests.support.optional import present
from tests.support.quickwit import QuickwitProcess
from tests.support.waiting import until

REPLICA_NODE_IDS: Final = ("replica-1", "replica-2")
PUBLISHES_PER_SECOND: Final = 5
# Both are multiples of the cluster check's interval.
IDLE_SECONDS: Final = sized(30, smoke=1)
SECONDS_PER_RATE: Final = sized(20, smoke=1)
# A rate is not sustained if a search finishes this long after it was due to start.
MAX_DELAY_SECONDS: Final = sized(2, smoke=60)
# PostgreSQL settles on a plan after five executions on each connection.
WARM_UP_SEARCHES: Final = sized(160, smoke=2)


@dataclass(frozen=True)
class Search:
    """A search of the index's last `seconds`, and the rates per second at which to try it."""

    name: str
    seconds: int
    rates: tuple[int, ...]

    @property
    def start(self) -> int:
        """The timestamp at which the searched range starts."""
        return corpus.split_start(STANDARD_SPLITS) - self.seconds

    @property
    def path(self) -> str:
        """The request, relative to the root of the REST API."""
        end = self.start + self.seconds
        return f"logs-0/search-plan?query=*&start_timestamp={self.start}&end_timestamp={end}"

    @cached_property
    def expected_splits(self) -> list[str]:
        """The splits that both deployments must return, in sorted order."""
        return [
            f"logs-0/{corpus.split_id(number)}"
            for number in range(STANDARD_SPLITS)
            if corpus.split_end(number) >= self.start
        ]

    async def run(self, searcher: QuickwitProcess) -> None:
        """Search once, and check the result."""
        response = await searcher.request("GET", f"/api/v1/{self.path}")
        splits = sorted(response["searched_splits"])
        assert splits == self.expected_splits, f"wrong splits for the {self.name}"


LAST_HOUR: Final = Search(
    "last hour", corpus.HOUR_SECONDS, sized((5, 10, 20, 40, 80, 160, 320), smoke=(5,))
)
LAST_DAY: Final = Search(
    "last day", 24 * corpus.HOUR_SECONDS, sized((1, 2, 4, 8, 16, 32), smoke=(2,))
)
# Costlier executions can make PostgreSQL switch to a generic plan, so the cheap search runs first.
SEARCHES: Final = (LAST_HOUR, LAST_DAY)


async def run(environment: Environment, report: Report) -> None:
    """Raise the rate of searches in each deployment until the machine cannot keep up."""
    binary = environment.settings.quickwit
    if binary is None:
        return
    theirs = await _measure_deployment(environment, binary, uses_proxy=False)
    ours = await _measure_deployment(environment, binary, uses_proxy=True)

    added = (ours[LAST_HOUR][0] - theirs[LAST_HOUR][0]) / len(REPLICA_NODE_IDS)
    report.add("Database CPU added per replica node, of one core", added, "%")
    for search in SEARCHES:
        name = f"{search.name} ({len(search.expected_splits):,} of {STANDARD_SPLITS:,} splits)"
        comparison = LoadComparison(name, quickwit=theirs[search], proxy=ours[search])
        _record(report, search.name, comparison)


def _record(report: Report, search: str, comparison: LoadComparison) -> None:
    report.database_loads.append(comparison)
    ours = comparison.proxy
    theirs = comparison.quickwit
    for rate, saving in comparison.savings.items():
        detail = f"{ours[rate]:.1f}% instead of {theirs[rate]:.1f}%"
        report.add(f"Net saving, of one core: {search}, {rate}/s", saving, "%", detail=detail)
    if comparison.break_even_rate is not None:
        report.add(f"Break-even rate: {search}", comparison.break_even_rate, "/s")
    for name, loads in ((QUICKWIT_REPLICAS, theirs), (OUR_REPLICAS, ours)):
        report.add(f"Highest sustained rate: {search}, {name}", max(loads), "/s")
    if len(theirs) > 1:
        cores = [percent / 100 for percent in theirs.values()]
        cost_ms = 1000 * linear_regression(list(theirs), cores).slope
        report.add(f"Database CPU per search: {search}, {QUICKWIT_REPLICAS}", cost_ms, "ms")
    # The README promises that searches add no load.
    name = f"Database CPU, highest vs. no searches: {search}, {OUR_REPLICAS}"
    report.add_ratio(name, max(ours.values()), ours[0], "%", limit=2)


async def _measure_deployment(
    environment: Environment, binary: Path, *, uses_proxy: bool
) -> dict[Search, dict[int, float]]:
    """Return the database's CPU use in percent of one core, by search and sustained rate."""

    async def fill(connection: asyncpg.Connection) -> None:
        if not uses_proxy:
            await connection.execute(f"DROP INDEX {', '.join(SYNC_INDEXES)}")
        await corpus.insert_indexes(connection, [corpus.LARGE_INDEX])
        await corpus.insert_splits(connection, [corpus.LARGE_INDEX], STANDARD_SPLITS)

    database = "load_with_proxy" if uses_proxy else "load_without_proxy"
    async with (
        environment.deploy_custom(database, fill) as deployment,
        _cluster(binary, deployment, uses_proxy=uses_proxy) as searcher,
    ):
        postgres_pid = present(deployment.postgres.pid)
        await repeat(partial(LAST_HOUR.run, searcher), WARM_UP_SEARCHES, concurrency=2)
        with console.status("Observing the database without searches"):
            cpu_percent = _start_cpu_meter(postgres_pid)
            await asyncio.sleep(IDLE_SECONDS)
            idle_percent = cpu_percent()
        loads = {search: {0: idle_percent} for search in SEARCHES}
        for search in SEARCHES:
            for rate in search.rates:
                with console.status(f"Searching the {search.name} at {rate}/s"):
                    cpu_percent = _start_cpu_meter(postgres_pid)
                    if not await _sustains(searcher, search, rate):
                        break
                    loads[search][rate] = cpu_percent()
    return loads


def _start_cpu_meter(pid: int) -> Callable[[], float]:
    """Return a function that gives a process tree's CPU use since now, in percent of one core."""
    before = tree_cpu_seconds(pid)
    started = time.monotonic()
    return lambda: round(100 * (tree_cpu_seconds(pid) - before) / (time.monotonic() - started), 2)


async def _sustains(searcher: QuickwitProcess, search: Search, rate: int) -> bool:
    """Start searches at a fixed rate, as separate users do, and stop early if they fall behind."""
    is_behind = False

    async def search_once(due: float) -> None:
        nonlocal is_behind
        await search.run(searcher)
        if time.monotonic() - due > MAX_DELAY_SECONDS:
            is_behind = True

    due = time.monotonic()
    async with asyncio.TaskGroup() as tasks:
        for _ in range(rate * SECONDS_PER_RATE):
            if is_behind:
                break
            tasks.create_task(search_once(due))
            due += 1 / rate
            await asyncio.sleep(due - time.monotonic())
    return not is_behind


@asynccontextmanager
async def _cluster(
    binary: Path, deployment: Deployment, *, uses_proxy: bool
) -> AsyncIterator[QuickwitProcess]:
    """Yield the searcher of a cluster that keeps publishing through Quickwit's metastore."""
    uri = deployment.postgres.uri(deployment.database)
    seed_port = free_port()
    shared = {"peer_seeds": [f"{HOST}:{seed_port}"], "gossip_interval_ms": GOSSIP_INTERVAL_MS}
    async with (
        cluster_with_postgres(deployment.cluster.pair, scratch_directory(), **shared) as cluster,
        AsyncExitStack() as stack,
    ):

        async def start(service: str, node_id: str | None = None, **config: Any) -> QuickwitProcess:
            node = running_quickwit(binary, cluster, [service], node_id, **shared, **config)
            return await stack.enter_async_context(node)

        metastore = await start("metastore", metastore_uri=uri, gossip_listen_port=seed_port)
        if uses_proxy:
            await stack.enter_async_context(_running_proxy(cluster, uri))
        else:
            for node_id in REPLICA_NODE_IDS:
                await start("metastore_read_replica", node_id, metastore_read_replica_uri=uri)
        searcher = await start("searcher", searcher={"use_metastore_read_replica": True})
        await until(partial(can_search, searcher, LAST_HOUR.path), searcher.log_tail)
        async with Caller(metastore.address) as caller, asyncio.TaskGroup() as tasks:
            publisher = tasks.create_task(_keep_publishing(caller))
            yield searcher
            publisher.cancel()


@asynccontextmanager
async def _running_proxy(cluster: Cluster, uri: str) -> AsyncIterator[None]:
    """Run all that an installation adds: replica nodes, a router and a heartbeat writer."""
    # This is the default, which `Cluster` shortens for tests.
    settings = {"probe_interval": "1s"}
    replicas = [
        cluster.add(name, Role.READ_REPLICA, uri, proxy=settings) for name in REPLICA_NODE_IDS
    ]
    cluster.add_router(settings)
    heartbeat = ChildProcess("heartbeat", cluster.directory)
    heartbeat.launch([sys.executable, "-m", "proxy", "heartbeat"], {"QW_METASTORE_URI": uri})
    try:
        await cluster.start()
        for replica in replicas:
            await wait_until_fresh(replica, corpus.list_indexes("*"))
        yield
        for process in (heartbeat, *cluster.nodes):
            assert process.pid is not None, process.log_tail()
    finally:
        await heartbeat.wait(0)


async def _keep_publishing(metastore: Caller) -> None:
    """Stage and publish splits at a fixed rate, outside the searched ranges."""
    timestamp = corpus.FIRST_TIMESTAMP - LAST_DAY.seconds
    due = time.monotonic()
    for number in itertools.count(STANDARD_SPLITS):
        split = corpus.split_document(corpus.LARGE_INDEX, number)
        split["time_range"] = {"start": timestamp, "end": timestamp}
        await metastore.publish(corpus.LARGE_INDEX, [split])
        # Catching up after an overload would add to the next measurement.
        due = max(due + 1 / PUBLISHES_PER_SECOND, time.monotonic())
        await asyncio.sleep(due - time.monotonic())
