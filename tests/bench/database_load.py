"""The load on the primary database and its standby, without replica nodes and with either kind.

Our deployment is the README's, plus TLS and the chart's two heartbeat writers. The deployments take
turns, so that every PostgreSQL process can be counted, and the machine's drift affects them alike.
Quickwit's side is measured at its best:

- Its database has neither our sync indexes nor a heartbeat.
- All splits belong to one index. With many indexes, Quickwit's query can get a much costlier plan.
- New splits are dated before the searched ranges, so its query does not have to skip them.

The splits have no files, so searches use the `search-plan` endpoint, which only lists them.
"""

from __future__ import annotations

import asyncio
import itertools
import shutil
import sys
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from statistics import linear_regression, mean
from typing import Any, Final, TypeAlias

import asyncpg
import pytest

from proxy.cli.demo.processes import HOST, ChildProcess, free_port, scratch_directory
from proxy.roles import Role
from tests.bench import corpus
from tests.bench.caller import Caller, repeat
from tests.bench.database_servers import (
    HEARTBEAT_USER,
    OWNER,
    REPLICA_USER,
    LoadMeter,
    running_servers,
    tls_uri,
)
from tests.bench.environment import (
    LOAD_TIMEOUT_SECONDS,
    STANDARD_SPLITS,
    SYNC_INDEXES,
    Environment,
    wait_until_fresh,
)
from tests.bench.load_curves import Load, LoadCurve, Replicas, Server
from tests.bench.report import Report, console
from tests.bench.searcher_latency import GOSSIP_INTERVAL_MS, can_search, running_quickwit
from tests.bench.sizes import sized
from tests.support.cluster import Cluster, cluster_with_postgres
from tests.support.endpoints import read_metric
from tests.support.postgres import ScratchDatabase, scratch_database
from tests.support.processes import PostgresPair
from tests.support.programs import find_postgresql
from tests.support.quickwit import QuickwitProcess
from tests.support.waiting import until

TEMPLATE_DATABASE: Final = "corpus"
REPLICA_NODE_IDS: Final = ("replica-1", "replica-2")
PUBLISHES_PER_SECOND: Final = 5
ROUNDS: Final = sized(3, smoke=1)
# Both are multiples of the cluster check's interval. The first also covers two host comparisons.
IDLE_SECONDS: Final = sized(60, smoke=1)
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
        """The splits that all deployments must return, in sorted order."""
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
    "last hour", corpus.HOUR_SECONDS, sized((10, 20, 40, 80, 160, 320), smoke=(5,))
)
LAST_DAY: Final = Search(
    "last day", 24 * corpus.HOUR_SECONDS, sized((1, 2, 4, 8, 16, 32), smoke=(2,))
)
# Costlier executions can make PostgreSQL switch to a generic plan, so the cheap search runs first.
SEARCHES: Final = (LAST_HOUR, LAST_DAY)

Curves: TypeAlias = Mapping[tuple[Replicas, Server, Search], LoadCurve]


async def run(environment: Environment, report: Report) -> None:
    """Raise the rate of searches in each deployment until the machine cannot keep up."""
    binary = environment.settings.quickwit
    if binary is None:
        return
    try:
        postgresql = find_postgresql()
    except pytest.skip.Exception as error:
        console.print(f"This suite needs a PostgreSQL with TLS, but {error}.")
        return
    curves = {
        (replicas, server, search): LoadCurve(replicas, server, search.name)
        for search, server, replicas in itertools.product(SEARCHES, Server, Replicas)
    }
    async with running_servers(postgresql) as pair:
        async with Environment(environment.settings, pair).deploy_custom(TEMPLATE_DATABASE, _fill):
            version = await pair.primary.value("SHOW server_version_num")
        report.add("PostgreSQL's major version", int(version) // 10_000, "")
        for number, replicas in itertools.product(range(ROUNDS), Replicas):
            console.print(f"Round {number + 1} of {ROUNDS}: {replicas}")
            async with (
                scratch_database(pair, template=TEMPLATE_DATABASE) as database,
                _cluster(binary, database, replicas, report) as searcher,
            ):
                for (server, search), loads in (await _measure(pair, searcher)).items():
                    curves[replicas, server, search].rounds.append(loads)
    report.database_loads += curves.values()
    _report_idle_load(report, curves)
    for search in SEARCHES:
        _report_search(report, curves, search)


async def _fill(connection: asyncpg.Connection) -> None:
    """Leave the database as Quickwit alone would."""
    await connection.execute(f"DROP INDEX {', '.join(SYNC_INDEXES)}")
    await corpus.insert_indexes(connection, [corpus.LARGE_INDEX])
    await corpus.insert_splits(connection, [corpus.LARGE_INDEX], STANDARD_SPLITS)
    creator = await connection.fetchval("SELECT tableowner FROM pg_tables WHERE tablename = 'kv'")
    await connection.execute(f"REASSIGN OWNED BY {creator} TO {OWNER}")
    await connection.execute(f"GRANT CREATE ON SCHEMA public TO {OWNER}")


def _report_idle_load(report: Report, curves: Curves) -> None:
    for server, replicas in itertools.product(Server, Replicas):
        curve = curves[replicas, server, LAST_HOUR]
        _report_cpu(report, curve, rate=0)
        logins = mean(load.logins_per_minute for load in curve.at(0))
        report.add(f"Logins to the {server}: {replicas}", logins, "/min")
        if replicas is Replicas.PROXY:
            # The documentation promises about four on the primary.
            limit = 6 if server is Server.PRIMARY else None
            logins = mean(load.replica_logins_per_minute for load in curve.at(0))
            name = f"Logins to the {server}: {replicas}, replica nodes only"
            report.add(name, logins, "/min", limit=limit)


def _report_search(report: Report, curves: Curves, search: Search) -> None:
    # Each server is compared with the deployment in which it serves the searches.
    for server, baseline in ((Server.PRIMARY, Replicas.NONE), (Server.STANDBY, Replicas.QUICKWIT)):
        for replicas in Replicas:
            curve = curves[replicas, server, search]
            for rate in sorted(curve.cpu_percent.keys() - {0}):
                _report_cpu(report, curve, rate)

        ours = curves[Replicas.PROXY, server, search]
        theirs = curves[baseline, server, search]
        subject = f"{server}, {search.name}"
        if (break_even_rate := ours.break_even_rate(theirs)) is not None:
            report.add(f"Break-even rate: {subject}, vs. {baseline}", break_even_rate, "/s")
        if len(theirs.cpu_percent) > 1:
            cores = [percent / 100 for percent in theirs.cpu_percent.values()]
            cost_ms = 1000 * linear_regression(list(theirs.cpu_percent), cores).slope
            report.add(f"CPU per search: {subject}, {baseline}", cost_ms, "ms")
        # The README promises that searches add no load.
        name = f"CPU, highest vs. no searches: {subject}, {Replicas.PROXY}"
        report.add_ratio(name, max(ours.cpu_percent.values()), ours.cpu_percent[0], "%", limit=2)


def _report_cpu(report: Report, curve: LoadCurve, rate: int) -> None:
    searches = f"{curve.search} at {rate}/s" if rate else "no searches"
    rounds = ", ".join(f"{load.cpu_percent:.1f}" for load in curve.at(rate))
    name = f"CPU of the {curve.server}: {curve.replicas}, {searches}"
    report.add(name, curve.cpu_percent[rate], "%", detail=f"median of {rounds}")


async def _measure(
    pair: PostgresPair, searcher: QuickwitProcess
) -> dict[tuple[Server, Search], dict[int, Load]]:
    """Return each server's load without searches, and at each rate that the machine sustains."""

    def start_meters() -> dict[Server, LoadMeter]:
        return {Server.PRIMARY: LoadMeter(pair.primary), Server.STANDBY: LoadMeter(pair.standby)}

    await repeat(partial(LAST_HOUR.run, searcher), WARM_UP_SEARCHES, concurrency=2)
    with console.status("Observing the databases without searches"):
        meters = start_meters()
        await asyncio.sleep(IDLE_SECONDS)
        idle = {server: meter.read() for server, meter in meters.items()}
    loads = {(server, search): {0: idle[server]} for server in Server for search in SEARCHES}
    for search in SEARCHES:
        for rate in search.rates:
            with console.status(f"Searching the {search.name} at {rate}/s"):
                meters = start_meters()
                if not await _sustains(searcher, search, rate):
                    break
                for server, meter in meters.items():
                    loads[server, search][rate] = meter.read()
    return loads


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
    binary: Path, database: ScratchDatabase, replicas: Replicas, report: Report
) -> AsyncIterator[QuickwitProcess]:
    """Yield the searcher of a cluster that keeps publishing through Quickwit's metastore."""
    pair = database.pair
    seed_port = free_port()
    shared = {"peer_seeds": [f"{HOST}:{seed_port}"], "gossip_interval_ms": GOSSIP_INTERVAL_MS}
    async with (
        cluster_with_postgres(pair, scratch_directory(), **shared) as cluster,
        AsyncExitStack() as stack,
    ):

        async def start(service: str, node_id: str | None = None, **config: Any) -> QuickwitProcess:
            node = running_quickwit(binary, cluster, [service], node_id, **shared, **config)
            return await stack.enter_async_context(node)

        uri = tls_uri(OWNER, [pair.primary], database.name)
        metastore = await start("metastore", metastore_uri=uri, gossip_listen_port=seed_port)
        if replicas is Replicas.PROXY:
            await stack.enter_async_context(_running_proxy(cluster, database.name, report))
        elif replicas is Replicas.QUICKWIT:
            # Quickwit's URIs take only one host.
            uri = tls_uri(REPLICA_USER, [pair.standby], database.name)
            for node_id in REPLICA_NODE_IDS:
                await start("metastore_read_replica", node_id, metastore_read_replica_uri=uri)
        has_replicas = replicas is not Replicas.NONE
        searcher = await start("searcher", searcher={"use_metastore_read_replica": has_replicas})
        await until(partial(can_search, searcher, LAST_HOUR.path), searcher.log_tail)
        async with Caller(metastore.address) as caller, asyncio.TaskGroup() as tasks:
            publisher = tasks.create_task(_keep_publishing(caller))
            yield searcher
            publisher.cancel()
    shutil.rmtree(cluster.directory)


@asynccontextmanager
async def _running_proxy(cluster: Cluster, database: str, report: Report) -> AsyncIterator[None]:
    """Add the sync indexes, replica nodes, a router and heartbeat writers, as an operator would."""
    pair = cluster.pair
    replica_uri = tls_uri(REPLICA_USER, [pair.standby, pair.primary], database)
    heartbeat_uri = tls_uri(HEARTBEAT_USER, [pair.primary], database)

    def launch(command: str, uri: str) -> ChildProcess:
        process = ChildProcess(command, cluster.directory)
        process.launch([sys.executable, "-m", "proxy", command], {"QW_METASTORE_URI": uri})
        return process

    await launch("migrate", replica_uri).wait_for_success("migrate", LOAD_TIMEOUT_SECONDS)
    # This is the default, which `Cluster` shortens for tests.
    settings = {"probe_interval": "1s"}
    replicas = [
        cluster.add(name, Role.READ_REPLICA, replica_uri, proxy=settings)
        for name in REPLICA_NODE_IDS
    ]
    cluster.add_router(settings)
    heartbeats = [launch("heartbeat", heartbeat_uri) for _ in range(2)]
    try:
        await cluster.start()
        for replica in replicas:
            await wait_until_fresh(replica, corpus.list_indexes("*"))
        earlier_misses = await _count_cache_misses(cluster)
        yield
        for process in (*heartbeats, *cluster.nodes):
            assert process.pid is not None, process.log_tail()
        misses = await _count_cache_misses(cluster) - earlier_misses
        report.add("Reads that bypassed the caches in this round", misses, "")
    finally:
        for heartbeat in heartbeats:
            await heartbeat.wait(0)


async def _count_cache_misses(cluster: Cluster) -> float:
    replicas = cluster.nodes_with_role(Role.READ_REPLICA)
    return sum([await read_metric(node, "metastore_proxy_cache_misses_total") for node in replicas])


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
