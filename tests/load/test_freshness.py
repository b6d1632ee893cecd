"""What reads show while replicas lag, proved by the data and not by what nodes say of it."""

from __future__ import annotations

import asyncio
import itertools
import json
import logging
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import asyncpg
import pytest

from proxy import errors
from proxy.client import ClientOptions, Consistency, MetastoreClient, Response
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.roles import Role
from tests.support.cluster import DATABASE, Cluster, create_request, scaled
from tests.support.load import Load
from tests.support.processes import PostgresServer

pytestmark = pytest.mark.timing

log = logging.getLogger(__name__)

READS = 20_000
PAIRS = 2_000
BOUND = 1.0
INDEX = pb.IndexMetadataRequest(index_id="web-logs")

# A setting that every answer shows, and that no node looks at.
_SET = """
UPDATE indexes SET index_metadata_json = jsonb_set(
    index_metadata_json::jsonb,
    '{index_config,indexing_settings,commit_timeout_secs}',
    to_jsonb($1::bigint)
)::text WHERE index_id = 'web-logs'
"""


class Counter:
    """Counts up in the metadata of `web-logs`, by SQL on the primary."""

    def __init__(self, connection: asyncpg.Connection[asyncpg.Record]) -> None:
        self._connection = connection
        # When each value, from 1 on, was known to be committed.
        self._committed: list[float] = []

    async def count(self) -> None:
        await self._connection.execute(_SET, len(self._committed) + 1)
        self._committed.append(time.monotonic())

    async def keep_counting(self) -> None:
        while True:
            await self.count()
            await asyncio.sleep(0.02)

    def age(self, answer: Response[pb.IndexMetadataResponse], called_at: float) -> float:
        """Return how long what the answer lacks had been committed when it was asked for."""
        metadata = json.loads(answer.message.index_metadata_serialized_json)
        value = metadata["index_config"]["indexing_settings"]["commit_timeout_secs"]
        assert 1 <= value <= len(self._committed) + 1
        return called_at - self._committed[value] if value < len(self._committed) else 0.0


@asynccontextmanager
async def counting(cluster: Cluster) -> AsyncIterator[Counter]:
    connection = await asyncpg.connect(cluster.pair.primary_uri(DATABASE))
    counter = Counter(connection)
    await counter.count()
    await cluster.wait_caught_up()
    task = asyncio.create_task(counter.keep_counting())
    try:
        yield counter
    finally:
        task.cancel()
        await asyncio.wait({task})
        await connection.close()
        assert task.cancelled()


async def test_no_read_is_older_than_its_bound_while_replay_pauses(cluster: Cluster) -> None:
    options = ClientOptions(max_lag=BOUND)
    async with cluster.client(options=options) as client, counting(cluster) as counter:
        await cluster.wait_connected(client)
        ages: list[float] = []

        async def read(_number: int) -> Response[pb.IndexMetadataResponse]:
            called_at = time.monotonic()
            answer = await client.rpc.index_metadata(INDEX, timeout=10)
            ages.append(counter.age(answer, called_at))
            return answer

        pauses = 0
        async with Load(read).running() as load:
            while pauses < 2 or load.calls < scaled(READS):
                standbys = cluster.pair.standbys[pauses % 2 :]
                pauses += 1
                for standby in standbys:
                    await standby.execute("SELECT pg_wal_replay_pause()")
                try:
                    await wait_too_old(client, len(standbys))
                    await load.go_on()
                finally:
                    for standby in standbys:
                        await standby.execute("SELECT pg_wal_replay_resume()")
                await wait_too_old(client, 0)
                await load.go_on()
    log.info("paused %d times, oldest answer %.3f s: %s", pauses, max(ages), load)
    assert load.failures == []
    assert max(ages) <= BOUND
    assert load.calls >= scaled(READS)
    assert load.routes().keys() == {"replica", "fallback"}


async def wait_too_old(client: MetastoreClient, count: int) -> None:
    """Wait until the data of so many replicas is over the client's bound."""
    await client.wait_until(
        lambda backends: [one.reason for one in backends].count("too_old") == count, timeout=60
    )


async def delay_replay(standby: PostgresServer, delay: str) -> None:
    """Have a standby apply each commit so much later."""
    await standby.execute(f"ALTER SYSTEM SET recovery_min_apply_delay = '{delay}'")
    await standby.execute("SELECT pg_reload_conf()")


async def test_a_read_with_the_token_of_a_write_sees_it(
    cluster: Cluster, client: MetastoreClient
) -> None:
    """Three ways to use a token, and none; one of the two replicas is late."""
    own = cluster.client(consistency=Consistency.SESSION)
    (router,) = cluster.of(Role.ROUTER)
    stale = {"by_client": 0, "by_call": 0, "by_router": 0, "without": 0}
    routes = {name: set[str]() for name in stale}
    numbers = itertools.count()
    async with own, MetastoreClient(primaries=[router.address]) as routed:
        await cluster.wait_connected(own)

        async def write_and_read(_number: int) -> None:
            index_id = f"token-{next(numbers)}"
            request = pb.IndexMetadataRequest(index_id=index_id)
            written = await own.rpc.create_index(create_request(index_id), timeout=10)
            reads = {
                "without": client.rpc.index_metadata(request),
                "by_client": own.rpc.index_metadata(request),
                "by_call": client.rpc.index_metadata(request, min_lsn=written.lsn),
                "by_router": routed.rpc.index_metadata(request, min_lsn=written.lsn),
            }
            for name, read in reads.items():
                try:
                    routes[name].add((await read).route)
                except errors.NotFound as error:
                    stale[name] += 1
                    routes[name].add(error.route)

        await delay_replay(cluster.pair.standbys[0], "300ms")
        try:
            async with Load(write_and_read, callers=8).running() as load:
                await load.reach(scaled(PAIRS))
        finally:
            await delay_replay(cluster.pair.standbys[0], "0")
    log.info("stale reads %s by %s: %s", stale, routes, load)
    assert load.failures == []
    # The replica was late indeed, and tokens do not simply lead to the primary.
    assert stale.pop("without") > 0
    assert stale == {"by_client": 0, "by_call": 0, "by_router": 0}
    assert all("replica" in used for used in routes.values())
