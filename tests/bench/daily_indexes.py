"""Long lists of index patterns: a year of days, and lists that exceed the limit on CPU time."""

from __future__ import annotations

import asyncio
import statistics
from functools import partial
from typing import Final

import asyncpg
import grpc

from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.roles import Role
from tests.bench import corpus
from tests.bench.caller import Caller
from tests.bench.environment import Environment
from tests.bench.measurement import Contender, compare_cpu_ms, cpu_seconds
from tests.bench.report import Report
from tests.bench.sizes import IS_SMOKE_RUN, sized
from tests.support.documents import ULID_TEXT, days_of_year
from tests.support.optional import present

SERVICES: Final = sized(20, smoke=2)
YEARS: Final = range(sized(2020, smoke=2026), 2027)
PATHOLOGICAL_CALLS: Final = sized(10, smoke=1)


async def run(environment: Environment, report: Report) -> None:
    """List one year of 51,140 daily indexes, and search next to pathological lists."""
    year = _list_indexes([f"logs-*-{day}" for day in days_of_year(YEARS[-1])])
    async with environment.deploy_custom("daily_indexes", _fill) as deployment:
        nodes = {
            "SQL": await deployment.start_node(Role.METASTORE),
            "cached": await deployment.start_cached_replica(),
        }
        for name, node in nodes.items():
            async with Caller(node.address) as caller:
                contender = Contender(
                    partial(caller.unary, year), partial(cpu_seconds, present(node.pid))
                )
                rounds = environment.settings.rounds
                (cpu_ms,) = await compare_cpu_ms(contender, rounds=rounds, requests=1)
                report.add(
                    f"Node CPU for a year of daily patterns, {name}", cpu_ms, "ms", limit=1600
                )
                latency_ms = await _latency_next_to_pathological_lists(caller)
                report.add(
                    f"Median search next to pathological lists, {name}", latency_ms, "ms", limit=50
                )


async def _fill(connection: asyncpg.Connection) -> None:
    days = [day for year in YEARS for day in days_of_year(year)]
    uids = [f"logs-service{number}-{day}:{ULID_TEXT}" for number in range(SERVICES) for day in days]
    await corpus.insert_indexes(connection, [*uids, corpus.SMALL_INDEX])


async def _latency_next_to_pathological_lists(caller: Caller) -> float:
    """Return the median latency in milliseconds of a short wildcard lookup."""
    request = _list_indexes(
        [f"{'*_' * stars}{'_' * gap}s" for stars in range(1, 30) for gap in range(30)]
    )

    async def status() -> grpc.StatusCode:
        # A successful call has no status until its response has been read.
        try:
            await caller.drain(request)
        except grpc.aio.AioRpcError as error:
            return error.code()
        return grpc.StatusCode.OK

    codes = asyncio.gather(*(status() for _ in range(PATHOLOGICAL_CALLS)))
    latencies = []
    while not codes.done():
        latencies.append(await caller.drain(corpus.list_indexes("logs-service1-2026.01.0*")))
        await asyncio.sleep(0.1)
    # With the few indexes of a smoke run, these lists can finish within the limit.
    tolerated = {grpc.StatusCode.OK} if IS_SMOKE_RUN else set()
    assert set(await codes) <= {grpc.StatusCode.INVALID_ARGUMENT, *tolerated}
    return 1000 * statistics.median(latencies)


def _list_indexes(patterns: list[str]) -> corpus.Request:
    message = pb.ListIndexesMetadataRequest(index_id_patterns=patterns)
    return corpus.Request.encode("ListIndexesMetadata", message)
