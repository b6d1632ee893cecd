"""The cost of saving and restoring a cache, and of keeping many shards in it."""

from __future__ import annotations

import asyncio
import itertools
import os
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from proxy.cli.demo.processes import ChildProcess
from proxy.roles import Role
from tests.bench import corpus
from tests.bench.cache_sync import PUBLISHES_PER_SECOND, Writer
from tests.bench.caller import Caller
from tests.bench.environment import Deployment, Environment, wait_until_fresh
from tests.bench.measurement import MIB, cpu_seconds, peak_memory_mib
from tests.bench.report import Report, console
from tests.bench.sizes import sized
from tests.support.optional import present
from tests.support.processes import NodeProcess

SHARDS: Final = sized(10_000, smoke=200)
# No other suite uses a corpus of this size, so this one can modify it.
SHARD_CORPUS_SPLITS: Final = sized(50_000, smoke=500)
SYNC_SECONDS: Final = sized(45, smoke=1)
SAMPLE_INTERVAL_SECONDS: Final = 0.05

_INSERT_SHARDS: Final = """
INSERT INTO shards (index_uid, source_id, shard_id, leader_id, doc_mapping_uid, publish_token)
SELECT uid, '_ingest-source', lpad('0', 26, '0'), 'indexer-1', lpad('0', 26, '0'), uid
FROM unnest($1::text[]) AS uid
"""
_ADVANCE_SHARD: Final = """
UPDATE shards SET publish_position_inclusive = lpad($2, 20, '0'), update_timestamp = localtimestamp
WHERE index_uid = $1
"""


class Usage(NamedTuple):
    """The elapsed time and peak memory of a command, and the machine's load average at its end."""

    seconds: float
    memory_mib: float
    load: float


async def run(environment: Environment, report: Report) -> None:
    """Compare the commands with PostgreSQL's, then measure sync with and without shards."""
    async with environment.deploy(environment.settings.splits) as deployment:
        await _measure_commands(deployment, environment.settings.splits, report)
    async with environment.deploy(SHARD_CORPUS_SPLITS) as deployment:
        await _measure_shards(deployment, report)


async def _measure_commands(deployment: Deployment, splits: int, report: Report) -> None:
    pair = deployment.cluster.pair
    directory = deployment.cluster.directory
    program = [sys.executable, "-m", "proxy"]
    backup = directory / "backup.sqlite"
    dump = directory / "backup.dump"

    async def measure(name: str, command: Sequence[str | Path], **variables: str) -> Usage:
        with console.status(f"Running {name}"):
            usage = await _run(ChildProcess("command", directory), command, variables)
        report.add(name, usage.seconds, "s", detail=f"load average {usage.load:.1f}")
        report.add(f"{name}, peak memory", usage.memory_mib, "MiB", limit=100)
        return usage

    async def check_and_drop(database: str) -> None:
        count = "SELECT count(*) FROM splits WHERE split_state = 'Published'"
        expected = await pair.primary.value(count, database=deployment.database)
        assert await pair.primary.value(count, database=database) == expected
        await pair.drop_database(database)
        await pair.primary.execute("CHECKPOINT")

    with console.status("Loading the cache"):
        replica = await deployment.start_cached_replica()
    config = directory / f"{replica.node_id}.json"
    command: list[str | Path] = [*program, "cache", "save", backup, "--config", config]
    save = await measure(
        f"cache save of {splits:,} splits", command, QW_DATA_DIR=str(replica.data_dir)
    )
    await replica.terminate()
    command = [pair.binaries / "pg_dump", "--format=custom", f"--file={dump}", deployment.database]
    pg_dump = await measure("pg_dump", command, **pair.libpq_environment)
    report.add_ratio("cache save vs. pg_dump", save.seconds, pg_dump.seconds, "s")
    report.add("Size of the saved cache", backup.stat().st_size / MIB, "MiB")
    report.add("Size of the compressed dump", dump.stat().st_size / MIB, "MiB")

    await pair.create_database("restored")
    command = [pair.binaries / "pg_restore", "--dbname=restored", dump]
    pg_restore = await measure("pg_restore", command, **pair.libpq_environment)
    await check_and_drop("restored")
    await pair.create_database("restored")
    command = [*program, "restore", backup, "--yes"]
    restore = await measure("restore", command, QW_METASTORE_URI=pair.primary_uri("restored"))
    await check_and_drop("restored")
    report.add_ratio("restore vs. pg_restore", restore.seconds, pg_restore.seconds, "s", limit=6.1)


async def _run(
    process: ChildProcess, command: Sequence[str | Path], variables: dict[str, str]
) -> Usage:
    started = time.monotonic()
    process.launch(command, variables)
    memory_mib = 0.0
    while (pid := process.pid) is not None:
        # A process that has just exited has no memory statistics.
        with suppress(OSError, ValueError):
            memory_mib = peak_memory_mib(pid)
        await asyncio.sleep(SAMPLE_INTERVAL_SECONDS)
    seconds = time.monotonic() - started
    assert await process.wait(0) == 0, process.log_tail()
    return Usage(seconds, memory_mib, os.getloadavg()[0])


async def _measure_shards(deployment: Deployment, report: Report) -> None:
    primary = await deployment.start_node(Role.METASTORE)
    replica = await deployment.start_cached_replica()
    async with Caller(primary.address) as caller, Writer(caller, SHARD_CORPUS_SPLITS).running():
        without_shards = await _observe_sync(deployment, replica)
        async with deployment.postgres.connection(deployment.database) as connection:
            await connection.execute(_INSERT_SHARDS, corpus.INDEX_UIDS[:SHARDS])
            await connection.execute("VACUUM ANALYZE shards")
        await wait_until_fresh(replica)
        with_shards = await _observe_sync(deployment, replica)
    for side, before, after in zip(("Database", "Node"), without_shards, with_shards, strict=True):
        name = f"{side} CPU added by {SHARDS:,} shards, of one core"
        report.add(name, after - before, "%", detail=f"{after:.2f} vs. {before:.2f} %")


async def _observe_sync(deployment: Deployment, replica: NodeProcess) -> tuple[float, float]:
    """Return the database's and the node's CPU use in percent, while shards advance."""
    database_before = deployment.database_cpu_seconds(replica)
    node_before = cpu_seconds(present(replica.pid))
    started = time.monotonic()
    index_uids = itertools.cycle(corpus.INDEX_UIDS[:SHARDS])
    async with deployment.postgres.connection(deployment.database) as connection:
        with console.status("Observing sync"):
            for number in range(1, SYNC_SECONDS * PUBLISHES_PER_SECOND):
                await connection.execute(_ADVANCE_SHARD, next(index_uids), str(number))
                await asyncio.sleep(started + number / PUBLISHES_PER_SECOND - time.monotonic())
    elapsed = time.monotonic() - started
    return (
        100 * (deployment.database_cpu_seconds(replica) - database_before) / elapsed,
        100 * (cpu_seconds(present(replica.pid)) - node_before) / elapsed,
    )
