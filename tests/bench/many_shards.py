"""Memory, freshness and pruning with a queue source, which keeps one shard for each file."""

from __future__ import annotations

import asyncio
import math
import sqlite3
import time
from contextlib import closing
from functools import partial
from typing import Final

import asyncpg
import msgspec

from proxy.cache.file import FileHeader
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.roles import Role
from tests.bench import corpus
from tests.bench.caller import Caller
from tests.bench.environment import Deployment, Environment, wait_until_fresh
from tests.bench.measurement import peak_memory_mib
from tests.bench.report import Report
from tests.bench.sizes import sized
from tests.support.documents import uid_message
from tests.support.optional import present
from tests.support.processes import NodeProcess

# By number of shards. Quickwit keeps 100,000 by default.
MEMORY_LIMITS_MIB: Final = sized({100_000: 170, 200_000: 225}, smoke={1000: 150})
NEW_SHARDS_PER_SECOND: Final = 28
PRUNE_INTERVAL_SECONDS: Final = sized(20, smoke=1)
PRUNES: Final = sized(3, smoke=1)

_INSERT_SHARDS: Final = """
INSERT INTO shards (
    index_uid, source_id, shard_id, leader_id, doc_mapping_uid, publish_token, update_timestamp
)
SELECT
    $1, 'sqs', lpad(md5(number::text), 150, 's3://logs/'), '', repeat('0', 26), repeat('0', 26),
    clock_timestamp() AT TIME ZONE 'UTC'
FROM generate_series($2::int, $2::int + $3::int - 1) AS number
"""


async def run(environment: Environment, report: Report) -> None:
    """Add and prune shards while a replica node syncs them."""
    for count in MEMORY_LIMITS_MIB:
        async with environment.deploy_custom(
            f"shards_{count}", partial(_fill, count)
        ) as deployment:
            await _measure(deployment, count, report)


async def _fill(count: int, connection: asyncpg.Connection) -> None:
    await corpus.insert_indexes(connection, [corpus.SMALL_INDEX])
    await corpus.insert_splits(connection, [corpus.SMALL_INDEX], corpus.SMALL_INDEX_SPLITS)
    await connection.execute(_INSERT_SHARDS, corpus.SMALL_INDEX, 0, count)


async def _measure(deployment: Deployment, count: int, report: Report) -> None:
    primary = await deployment.start_node(Role.METASTORE)
    replica = await deployment.start_cached_replica()
    uid = uid_message(corpus.SMALL_INDEX)
    prune = pb.PruneShardsRequest(index_uid=uid, source_id="sqs", max_count=count)
    search_lags = []
    shard_lags = []
    prune_seconds = []
    async with (
        deployment.postgres.connection(deployment.database) as connection,
        Caller(primary.address) as writer,
        Caller(replica.address) as searcher,
    ):
        for second in range(PRUNES * PRUNE_INTERVAL_SECONDS):
            first = count + second * NEW_SHARDS_PER_SECOND
            await connection.execute(
                _INSERT_SHARDS, corpus.SMALL_INDEX, first, NEW_SHARDS_PER_SECOND
            )
            if second % PRUNE_INTERVAL_SECONDS == 0:
                started = time.monotonic()
                await writer.unary(corpus.Request.encode("PruneShards", prune))
                prune_seconds.append(time.monotonic() - started)
            lag = await searcher.cache_lag(corpus.list_splits(corpus.SMALL_INDEX))
            search_lags.append(math.inf if lag is None else lag)
            shard_lags.append(_shard_lag(replica))
            await asyncio.sleep(1)
        await connection.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = $1",
            replica.name,
        )
        reconnect_seconds = await wait_until_fresh(replica)

    size = f"{count:,} shards"
    memory_mib = peak_memory_mib(present(replica.pid))
    report.add(f"Peak node memory, {size}", memory_mib, "MiB", limit=MEMORY_LIMITS_MIB[count])
    report.add(f"Highest lag of a search, {size}", max(search_lags), "s", limit=5)
    report.add(f"Highest lag of the shards behind the splits, {size}", max(shard_lags), "s")
    report.add(f"Sync after a reconnect, {size}", reconnect_seconds, "s")
    report.add(f"Slowest PruneShards, {size}", max(prune_seconds), "s", limit=count / 100_000)


def _shard_lag(replica: NodeProcess) -> float:
    (path,) = replica.data_dir.rglob("*.sqlite")
    with closing(sqlite3.connect(path)) as connection:
        (header,) = connection.execute("SELECT json FROM header").fetchone()
    backup = msgspec.json.decode(header, type=FileHeader).backup
    assert backup.metadata_complete_until is not None
    return (backup.complete_until - backup.metadata_complete_until).total_seconds()
