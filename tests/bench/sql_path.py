"""The cost of requests that reach PostgreSQL, and the overhead of routing."""

from __future__ import annotations

import itertools
import os
from collections.abc import Awaitable, Callable
from functools import partial
from statistics import median
from typing import Final, NamedTuple

import asyncpg
import zstandard

from proxy.client import MetastoreClient
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.roles import Role
from tests.bench import corpus
from tests.bench.caller import Caller, repeat
from tests.bench.corpus import LARGE_INDEX, SMALL_INDEX
from tests.bench.environment import STANDARD_SPLITS, SYNC_INDEXES, Deployment, Environment
from tests.bench.measurement import Contender, compare_cpu_ms, tree_cpu_seconds
from tests.bench.report import Report
from tests.bench.sizes import sized
from tests.support.optional import present
from tests.support.processes import NodeProcess

Operation = Callable[[], Awaitable[object]]

WAL_SAMPLE_SPLITS: Final = sized(1000, smoke=10)
BATCH_REQUESTS: Final = sized(1000, smoke=20)
SESSIONS: Final = 4

_COPY_SPLITS: Final = """
SELECT split_state, update_timestamp, publish_timestamp, create_timestamp, index_uid,
    delete_opstamp, split_metadata_json
FROM splits WHERE index_uid = $1 AND split_state = 'Published'
"""
# The statements that Quickwit's node sends.
_QUICKWIT_LIST: Final = "SELECT * FROM splits WHERE index_uid IN ($1) AND split_state IN ($2)"
_QUICKWIT_LIST_RANGE: Final = f"""{_QUICKWIT_LIST}
    AND (time_range_end >= $3 OR time_range_end IS NULL)
    AND (time_range_start < $4 OR time_range_start IS NULL)
"""
_INDEX_DEFINITIONS: Final = """
SELECT string_agg(indexdef, ';') FROM pg_indexes WHERE indexname = ANY ($1)
"""
_WAL_POSITION: Final = "SELECT pg_current_wal_insert_lsn()"


class ListCase(NamedTuple):
    """A `ListSplits` query. `hour` is the start of its time range, if it has one."""

    name: str
    index_uid: str
    hour: int | None
    requests: int
    limit: float


LIST_CASES: Final = (
    ListCase("last hour", LARGE_INDEX, corpus.last_hour(STANDARD_SPLITS), 16, limit=0.2),
    ListCase("middle hour", LARGE_INDEX, corpus.last_hour(STANDARD_SPLITS // 2), 16, limit=1.05),
    ListCase("100,000 splits", LARGE_INDEX, None, 1, limit=1.2),
    ListCase("10 splits", SMALL_INDEX, None, 200, limit=1.4),
    ListCase("one hour of 10 splits", SMALL_INDEX, corpus.FIRST_TIMESTAMP, 200, limit=1.1),
)


async def run(environment: Environment, report: Report) -> None:
    """Measure a primary node against minimal baselines and against Quickwit's SQL."""
    rounds = environment.settings.rounds
    async with environment.deploy() as deployment:
        node = await deployment.start_node(Role.METASTORE)
        await _measure_total_cpu(deployment, node, rounds, report)
        async with Caller(node.address) as caller:
            for case in LIST_CASES:
                await _measure_database_cpu(deployment, caller, case, rounds, report)
            await _measure_wal(deployment, caller, report)


async def _measure_total_cpu(
    deployment: Deployment, node: NodeProcess, rounds: int, report: Report
) -> None:
    """Compare the combined CPU time of the caller, the servers and PostgreSQL."""
    router = await deployment.start_node(Role.ROUTER, discovery="static", primary=[node.address])
    uri = deployment.postgres.uri(deployment.database)
    _, baseline_address = deployment.start_baseline("tests.bench.sql_baseline", uri)
    metadata = corpus.index_metadata()
    ten_splits = corpus.list_splits(SMALL_INDEX)
    all_splits = corpus.list_splits(LARGE_INDEX)

    async def compare(
        name: str, *operations: Operation, limit: float, count: int = BATCH_REQUESTS
    ) -> None:
        clock = partial(tree_cpu_seconds, os.getpid())
        contenders = [
            Contender(partial(repeat, operation, count, concurrency=16), clock)
            for operation in operations
        ]
        cost, baseline_cost = await compare_cpu_ms(*contenders, rounds=rounds, requests=count)
        report.add_ratio(f"Total CPU, {name}", cost, baseline_cost, "ms", limit=limit)

    async with (
        Caller(node.address) as direct,
        Caller(router.address) as routed,
        Caller(baseline_address) as baseline,
        MetastoreClient(primaries=[node.address]) as client,
        deployment.postgres.connection(deployment.database) as connection,
    ):
        await compare(
            "node vs. minimal server: IndexMetadata",
            partial(direct.unary, metadata),
            partial(baseline.unary, metadata),
            limit=2.3,
        )
        await compare(
            "node vs. minimal server: 10 splits",
            partial(direct.drain, ten_splits),
            partial(baseline.drain, ten_splits),
            limit=2.3,
        )
        await compare(
            "node vs. COPY: 100,000 splits",
            partial(direct.drain, all_splits),
            partial(connection.copy_from_query, _COPY_SPLITS, LARGE_INDEX, output=_discard),
            count=1,
            limit=3.5,
        )
        await compare(
            "node vs. fetch and compress: 10,000 indexes",
            partial(direct.unary, corpus.list_indexes("*")),
            partial(_fetch_and_compress, connection),
            count=1,
            limit=2.1,
        )
        await compare(
            "router vs. direct: IndexMetadata",
            partial(routed.unary, metadata),
            partial(direct.unary, metadata),
            limit=3.5,
        )
        await compare(
            "router vs. direct: 100,000 splits",
            partial(routed.drain, all_splits),
            partial(direct.drain, all_splits),
            count=1,
            limit=2,
        )
        await compare(
            "routing client vs. plain channel: IndexMetadata",
            partial(client.rpc.index_metadata, pb.IndexMetadataRequest(index_id="logs-1")),
            partial(direct.unary, metadata),
            limit=1.9,
        )
        latency = median([await direct.drain(all_splits) for _ in range(3)])
        report.add(
            "Latency to the first message of 100,000 splits", 1000 * latency, "ms", limit=100
        )


async def _measure_database_cpu(
    deployment: Deployment, node: Caller, case: ListCase, rounds: int, report: Report
) -> None:
    requests = sized(case.requests, smoke=1)
    statement = _QUICKWIT_LIST
    arguments: list[object] = [case.index_uid, "Published"]
    if case.hour is not None:
        statement = _QUICKWIT_LIST_RANGE
        arguments += [case.hour, case.hour + corpus.HOUR_SECONDS]

    async def settle_plan(connection: asyncpg.Connection) -> None:
        for _ in range(10):
            await connection.fetchrow(statement, *arguments)

    uri = deployment.postgres.uri(deployment.database)
    async with asyncpg.create_pool(
        uri, min_size=SESSIONS, max_size=SESSIONS, init=settle_plan, reset=_discard
    ) as pool:
        operations = (
            partial(node.drain, corpus.list_splits(case.index_uid, case.hour)),
            partial(pool.fetch, statement, *arguments),
        )
        clock = partial(tree_cpu_seconds, present(deployment.postgres.pid))
        contenders = [
            Contender(partial(repeat, operation, requests, SESSIONS), clock)
            for operation in operations
        ]
        cost, baseline_cost = await compare_cpu_ms(*contenders, rounds=rounds, requests=requests)
    name = f"Database CPU, our SQL vs. Quickwit's: {case.name}"
    report.add_ratio(name, cost, baseline_cost, "ms", limit=case.limit)


async def _measure_wal(deployment: Deployment, node: Caller, report: Report) -> None:
    index_uid = corpus.EMPTY_INDEXES[-1]
    numbers = itertools.count()

    async def wal_bytes_per_split() -> float:
        splits = [corpus.split_document(index_uid, next(numbers)) for _ in range(WAL_SAMPLE_SPLITS)]
        before = await connection.fetchval(_WAL_POSITION)
        await node.publish(index_uid, splits)
        await node.mark_for_deletion(index_uid, [split["split_id"] for split in splits])
        return (await connection.fetchval(_WAL_POSITION) - before) / WAL_SAMPLE_SPLITS

    async with deployment.postgres.connection(deployment.database) as connection:
        # The first writes after a checkpoint log whole pages.
        await wal_bytes_per_split()
        with_indexes = await wal_bytes_per_split()
        definitions = await connection.fetchval(_INDEX_DEFINITIONS, SYNC_INDEXES)
        await connection.execute(f"DROP INDEX {', '.join(SYNC_INDEXES)}")
        without_indexes = await wal_bytes_per_split()
        await connection.execute(definitions)
    name = "WAL per split, with vs. without our indexes"
    report.add_ratio(name, with_indexes, without_indexes, "bytes", limit=1.15)


async def _fetch_and_compress(connection: asyncpg.Connection) -> None:
    rows = await connection.fetch("SELECT index_metadata_json FROM indexes")
    documents = ",".join([row["index_metadata_json"] for row in rows])
    zstandard.ZstdCompressor(level=3).compress(f"[{documents}]".encode())


async def _discard(_: object) -> None:
    """Do nothing, where asyncpg expects a callback."""
