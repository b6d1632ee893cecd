"""What lists of splits cost PostgreSQL, beside the statement that Quickwit's own node sends."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from itertools import count
from pathlib import Path
from statistics import fmean
from typing import Any

import asyncpg
import psutil

from proxy.config import PoolSettings, parse_postgres_uri
from proxy.postgres import migrations
from proxy.postgres.pool import Database
from proxy.proto.quickwit import metastore_pb2 as pb
from tests.bench import corpus
from tests.bench.servers import Servers
from tests.bench.table import Table
from tests.support.cluster import DATABASE
from tests.support.documents import compact, split_metadata, uid_message

CALLERS = 4
# PostgreSQL has chosen the plan that it keeps by then.
EXECUTIONS = 10
STAGED = 1_000

QUICKWIT = "SELECT * FROM splits WHERE index_uid IN ($1) AND split_state IN ($2)"
QUICKWIT_TIME_RANGE = """
    AND (time_range_end >= $3 OR time_range_end IS NULL)
    AND (time_range_start <= $4 OR time_range_start IS NULL)
"""
LAST_HOUR = corpus.PERIOD - 3600
MIDDLE = corpus.PERIOD // 2
WAL = "SELECT pg_current_wal_insert_lsn() - '0/0'::pg_lsn"

_staged = count()


class Searches:
    """Compares the processor time of all of PostgreSQL's processes, whatever the machine does."""

    def __init__(self, servers: Servers, table: Table, rounds: int) -> None:
        self._servers = servers
        self._table = table
        self._rounds = rounds
        uri = parse_postgres_uri(servers.postgres.uri(DATABASE))
        self._database = Database(uri, PoolSettings(), read_only=False)

    async def measure(self) -> None:
        """Print what is promised."""
        await self._compare("the last hour", corpus.LARGE, LAST_HOUR, at_most=0.2)
        await self._compare("an hour in the middle", corpus.LARGE, MIDDLE, at_most=1.0)
        await self._compare("100,000 splits", corpus.LARGE, at_most=1.0, calls=1)
        await self._compare("10 splits", corpus.SMALL, at_most=1.0, calls=200)
        await self._compare("an hour of 10 splits", corpus.SMALL, MIDDLE, at_most=1.0, calls=200)
        written = await self._means(self._written, self._written_without_index)
        title = "WAL of 1,000 splits: with our index / without"
        self._table.compare(title, written, "MB", at_most=1.1)

    async def _compare(
        self,
        title: str,
        index_uid: str,
        hour: int | None = None,
        *,
        at_most: float,
        calls: int = 16,
    ) -> None:
        """Compare a list by the node with Quickwit's statement on sessions that know it."""
        sql, values = QUICKWIT, [index_uid, "Published"]
        if hour is not None:
            sql, values = sql + QUICKWIT_TIME_RANGE, [*values, hour, hour + 3600]
        async with AsyncExitStack() as stack:
            sessions: asyncio.Queue[Any] = asyncio.Queue()
            for _ in range(min(CALLERS, calls)):
                session = await asyncpg.connect(self._servers.postgres.uri(DATABASE))
                stack.push_async_callback(session.close)
                for _ in range(EXECUTIONS):
                    await session.fetchrow(sql, *values)
                sessions.put_nowait(session)

            async def execute() -> None:
                session = await sessions.get()
                await session.fetch(sql, *values)
                sessions.put_nowait(session)

            async def list_splits() -> None:
                await self._servers.node.list_splits(index_uid, hour)

            costs = await self._means(
                partial(self._cost, calls, list_splits), partial(self._cost, calls, execute)
            )
        costs = [cost * 1000 for cost in costs]
        self._table.compare(f"database, {title} / Quickwit's SQL", costs, "ms", at_most=at_most)

    async def _means(self, *costs: Callable[[], Awaitable[float]]) -> list[float]:
        """Measure each cost in turn, several times, and return the means."""
        for warm_up in costs:
            await warm_up()
        rounds = [[await one() for one in costs] for _ in range(self._rounds)]
        return [fmean(found) for found in zip(*rounds, strict=True)]

    async def _cost(self, calls: int, call: Callable[[], Awaitable[None]]) -> float:
        """Return the processor time that a call costs PostgreSQL, in seconds."""
        before = self._processor_time()
        numbers = iter(range(calls))

        async def go_on() -> None:
            for _ in numbers:
                await call()

        await asyncio.gather(*(go_on() for _ in range(CALLERS)))
        return (self._processor_time() - before) / calls

    def _processor_time(self) -> float:
        server = psutil.Process(self._servers.postgres.pid)
        # The file has nanoseconds, where others have hundredths of a second.
        running = [
            int(Path(f"/proc/{process.pid}/schedstat").read_text().split()[0])
            for process in (server, *server.children())
        ]
        ended = server.cpu_times()
        return sum(running) / 1e9 + ended.children_user + ended.children_system

    async def _written_without_index(self) -> float:
        """Return `_written` without the index by which copies find changes."""
        await self._servers.sql.execute(f"DROP INDEX {migrations.CHANGES_INDEX}")
        try:
            return await self._written()
        finally:
            await migrations.apply_deferred(self._database)

    async def _written(self) -> float:
        """Return how much WAL it takes to stage, publish and mark new splits, in megabytes."""
        number, client, uid = next(_staged), self._servers.client, uid_message(corpus.SMALL)
        split_ids = [f"{number}-{one}" for one in range(STAGED)]
        splits = compact(
            [
                split_metadata(split_id, time_range={"start": one, "end": one + 59})
                for one, split_id in enumerate(split_ids)
            ]
        )
        before = await self._servers.sql.fetchval(WAL)
        await client.rpc.stage_splits(
            pb.StageSplitsRequest(index_uid=uid, split_metadata_list_serialized_json=splits)
        )
        await client.rpc.publish_splits(
            pb.PublishSplitsRequest(index_uid=uid, staged_split_ids=split_ids)
        )
        await client.rpc.mark_splits_for_deletion(
            pb.MarkSplitsForDeletionRequest(index_uid=uid, split_ids=split_ids)
        )
        return float(await self._servers.sql.fetchval(WAL) - before) / 1e6
