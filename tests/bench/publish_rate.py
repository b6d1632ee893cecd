"""The rate of publishes to one index, on a database with network and commit latency."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from statistics import median
from typing import Any, Final

import asyncpg
import grpc

from proxy.roles import Role
from tests.bench import corpus
from tests.bench.caller import CHANNEL_OPTIONS
from tests.bench.environment import STANDALONE_SETTINGS, Deployment, Environment, Settings
from tests.bench.report import Report
from tests.bench.sizes import sized
from tests.postgres.support import Network
from tests.support.documents import ULID_TEXT, delta, offset, source_config
from tests.support.metastore import MetastoreDriver

KINDS: Final = ("merges", "shard-tracked source", "checkpoint in the index")
PIPELINES: Final = 8
PUBLISHES_PER_PIPELINE: Final = sized(20, smoke=2)
ONE_WAY_DELAY_SECONDS: Final = 0.0005
SLOW_COMMITS: Final = {
    "fsync": "on",
    "synchronous_commit": "on",
    "commit_delay": "2000",
    "commit_siblings": "0",
}

_index_numbers = count()


async def run(environment: Environment, report: Report) -> None:
    """Compare our primary node with Quickwit's, in alternating rounds."""

    async def fill(connection: asyncpg.Connection) -> None:
        await corpus.insert_indexes(connection, corpus.INDEX_UIDS)
        await corpus.insert_splits(connection, corpus.SMALL_INDEXES, corpus.SMALL_INDEX_SPLITS)

    async with environment.deploy_custom("publishes", fill) as deployment:
        await _measure(deployment, environment.settings, report)


async def _measure(deployment: Deployment, settings: Settings, report: Report) -> None:
    uri = deployment.postgres.uri(deployment.database)
    async with (
        _slow_commits(deployment),
        Network(uri, delay=ONE_WAY_DELAY_SECONDS).run() as network,
        deployment.postgres.connection(deployment.database) as connection,
        AsyncExitStack() as stack,
    ):
        report.add("Round trip to the delayed database", await round_trip_ms(network.uri), "ms")
        node = deployment.cluster.add(
            "delayed", Role.METASTORE, network.uri, proxy=STANDALONE_SETTINGS
        )
        node.start()
        stack.callback(node.kill)
        await node.wait_ready()
        addresses = [node.address]
        if settings.quickwit is not None:
            quickwit = await deployment.start_quickwit(settings.quickwit, network.uri)
            stack.push_async_callback(quickwit.kill)
            addresses.append(quickwit.address)
        drivers = []
        for address in addresses:
            channel = grpc.aio.insecure_channel(address, options=CHANNEL_OPTIONS)
            drivers.append(MetastoreDriver(await stack.enter_async_context(channel), connection))

        for kind in KINDS:
            rounds = [
                [await _publish_rate(driver, kind) for driver in drivers]
                for _ in range(settings.rounds)
            ]
            ours, *others = map(median, zip(*rounds, strict=True))
            report.add(f"Publishes to one index: {kind}", ours, "/s")
            for theirs in others:
                report.add_ratio(f"Publishes vs. Quickwit's node: {kind}", ours, theirs, "/s")


@asynccontextmanager
async def _slow_commits(deployment: Deployment) -> AsyncIterator[None]:
    async def restart(settings: dict[str, str]) -> None:
        deployment.cluster.pair.settings = settings
        await deployment.postgres.stop()
        await deployment.postgres.start()

    original = deployment.cluster.pair.settings
    await restart(original | SLOW_COMMITS)
    yield
    await restart(original)


async def round_trip_ms(uri: str) -> float:
    """Return the median duration of an empty query."""
    connection = await asyncpg.connect(uri)
    samples = []
    for _ in range(100):
        started = time.perf_counter()
        await connection.execute("SELECT")
        samples.append(1000 * (time.perf_counter() - started))
    await connection.close()
    return median(samples)


async def _publish_rate(driver: MetastoreDriver, kind: str) -> float:
    """Return the publishes per second of concurrent pipelines, whose splits are already staged."""
    source = source_config("source", "ingest" if kind == "shard-tracked source" else "void")
    uid = await driver.create_index(f"publishes-{next(_index_numbers)}", source)
    pipelines = [f"pipeline-{number}" for number in range(PIPELINES)]
    steps = range(1, PUBLISHES_PER_PIPELINE + 1)
    await driver.stage_and_publish(uid, *(f"{pipeline}-0" for pipeline in pipelines))
    await driver.stage(uid, *(f"{pipeline}-{step}" for pipeline in pipelines for step in steps))
    for pipeline in pipelines:
        await driver.insert_shard(uid, pipeline, offset(0))

    async def publish_all(pipeline: str) -> None:
        for step in steps:
            arguments: dict[str, Any] = {"replaced": [f"{pipeline}-{step - 1}"]}
            if kind != "merges":
                positions = {pipeline: (offset(step - 1), offset(step))}
                arguments = {"checkpoint": delta("source", positions), "token": ULID_TEXT}
            await driver.publish(uid, f"{pipeline}-{step}", **arguments)

    started = time.perf_counter()
    await asyncio.gather(*map(publish_all, pipelines))
    return PIPELINES * PUBLISHES_PER_PIPELINE / (time.perf_counter() - started)
