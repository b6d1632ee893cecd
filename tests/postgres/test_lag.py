"""The lag of individual connections, including behind a load balancer."""

from __future__ import annotations

import time
from contextlib import aclosing, closing
from dataclasses import replace

import pytest

from proxy.config import PoolSettings, parse_postgres_uri
from proxy.postgres import Database, QueryRunner
from proxy.postgres.heartbeat import HEARTBEAT_KEY
from proxy.postgres.lag import (
    CLOCK_SKEW_WINDOW_SECONDS,
    ClockSkew,
    LagMeter,
    LagReading,
    StandbyEstimate,
    StandbyProgress,
)
from proxy.postgres.query_runner import LagCheck
from proxy.postgres.replacement import ConnectionReplacer
from proxy.replication.publisher import HeartbeatPublisher
from proxy.routing.freshness import Freshness, LagSource
from proxy.routing.primary_database import PrimaryDatabase
from tests.postgres.pgbouncer import pgbouncer
from tests.postgres.support import Network, database_at, paused_replay
from tests.replication.support import WRITER
from tests.support.postgres import Credentials, ScratchDatabase
from tests.support.waiting import until

IDLE = StandbyProgress(received_lsn=100, replayed_lsn=100, is_streaming=True, commit_age=500.0)


async def write_heartbeat(scratch: ScratchDatabase, age: float = 0.0) -> None:
    """Write a heartbeat, and date it `age` seconds in the past."""
    with closing(
        HeartbeatPublisher(database_at(scratch.primary_uri), WRITER, interval=1)
    ) as writer:
        await writer.beat()
    await scratch.execute(
        "UPDATE kv SET value = jsonb_set("
        f"value::jsonb, '{{at}}', to_jsonb((value::jsonb ->> 'at')::float8 - {age}))::text"
        f" WHERE key = '{HEARTBEAT_KEY}'"
    )


async def measure(uri: str, primary: PrimaryDatabase | None = None) -> LagReading:
    connection = await database_at(uri, read_only=True).connect()
    try:
        return await LagMeter(10.0, lambda: primary or PrimaryDatabase()).read(connection)
    finally:
        await connection.close()


def replica_database(uri: str) -> Database:
    return Database(parse_postgres_uri(uri), PoolSettings(), read_only=True, meter=LagMeter(10.0))


@pytest.mark.parametrize("age", [0.0, 86_400.0])
async def test_heartbeat_never_expires_on_any_server(
    migrated_database: ScratchDatabase, age: float
) -> None:
    started = time.monotonic()
    await write_heartbeat(migrated_database, age)
    written = time.monotonic()
    await migrated_database.pair.wait_caught_up()
    for uri in (migrated_database.primary_uri, migrated_database.standby_uri):
        freshness = (await measure(uri)).freshness
        assert freshness.source is LagSource.HEARTBEAT
        assert started - 1 < freshness.as_of + age <= written


async def test_lag_is_an_estimate_without_access_to_a_heartbeat(
    migrated_database: ScratchDatabase, readonly_user: Credentials
) -> None:
    assert (await measure(migrated_database.primary_uri)).freshness.is_estimate
    await write_heartbeat(migrated_database)
    await migrated_database.execute(f"REVOKE ALL ON kv FROM {readonly_user.user}")
    uri, _ = migrated_database.uris_for(readonly_user)
    assert (await measure(uri)).freshness.is_estimate


async def test_wrong_database_has_unknown_lag(migrated_database: ScratchDatabase) -> None:
    uri = migrated_database.primary_uri
    assert (await measure(uri, PrimaryDatabase(has_heartbeat=True))).is_wrong_database
    await write_heartbeat(migrated_database)
    ours = PrimaryDatabase((await measure(uri)).heartbeat.identity, timeline=1, has_heartbeat=True)
    assert (await measure(uri, ours)).freshness is not None
    for primary in (replace(ours, identity="1/1"), replace(ours, timeline=2)):
        reading = await measure(uri, primary)
        assert reading.is_wrong_database
        assert reading.freshness is None


async def test_pool_reports_the_lag_of_the_connection_that_reads(
    migrated_database: ScratchDatabase,
) -> None:
    """The balancer alternates between a current server and one that is a minute behind."""
    await write_heartbeat(migrated_database, 60.0)
    async with (
        paused_replay(migrated_database.pair),
        Network(migrated_database.standby_uri).run() as network,
    ):
        await write_heartbeat(migrated_database)
        database = replica_database(network.uri)
        await database.open()
        seen: list[Freshness | None] = []
        checked = QueryRunner(database, lag_check=LagCheck(10.0, seen.append))

        async def reads_from_current_server() -> bool:
            is_standby = await checked.fetchval("SELECT pg_is_in_recovery()")
            assert (seen[-1].lag(time.monotonic()) > 60) == is_standby
            return not is_standby

        try:
            assert not await reads_from_current_server()
            network.targets.append(Network.target(migrated_database.primary_uri))
            await until(reads_from_current_server)
            for _ in range(10):
                assert await reads_from_current_server()
        finally:
            await database.close()


async def test_lagging_connection_is_kept_unless_another_sees_a_later_heartbeat(
    migrated_database: ScratchDatabase,
) -> None:
    await write_heartbeat(migrated_database, 60.0)
    async with Network(migrated_database.primary_uri).run() as network:
        database = replica_database(network.uri)
        replacer = ConnectionReplacer(database.meter, database.connect)
        connection = await database.connect()
        await database.meter.read(connection)
        started = time.monotonic()
        for _ in range(100):
            assert await replacer.find_replacement(connection) is None
        await connection.close()
        assert 1 < network.connection_count <= 4 + 24 * (time.monotonic() - started)


async def test_lag_is_read_in_each_transaction_behind_a_pooler(
    migrated_database: ScratchDatabase,
) -> None:
    async with pgbouncer(migrated_database.primary_uri, pool_size=2) as (uri,):
        database = replica_database(uri)
        await database.open()
        seen: list[Freshness | None] = []
        checked = QueryRunner(database, lag_check=LagCheck(None, seen.append))
        try:
            await write_heartbeat(migrated_database)
            await checked.fetchval("SELECT 1")
            await write_heartbeat(migrated_database, 60.0)
            async with aclosing(checked.stream("SELECT 1", batch_rows=2)) as batches:
                await anext(batches)
            # A failed heartbeat query must not abort the read's transaction.
            await migrated_database.execute("DROP TABLE kv")
            assert await checked.fetchval("SHOW transaction_read_only") == "on"
        finally:
            await database.close()
    assert seen[0].as_of > seen[1].as_of + 30
    assert seen[2].is_estimate


def test_skew_is_remembered_while_the_heartbeat_is_stopped() -> None:
    skew = ClockSkew()
    skew.observe(written_at=5000.0, age=-4000.0, now=0.0)
    later = 2 * CLOCK_SKEW_WINDOW_SECONDS
    skew.observe(written_at=5000.0, age=later - 4000.0, now=later)
    assert skew.seconds == 4000.0


def test_skew_is_forgotten_once_the_clocks_agree() -> None:
    skew = ClockSkew()
    skew.observe(written_at=30.0, age=-30.0, now=0.0)
    skew.observe(written_at=1.0, age=0.1, now=1.0)
    assert skew.seconds == 30.0
    skew.observe(written_at=700.0, age=0.1, now=CLOCK_SKEW_WINDOW_SECONDS + 1)
    assert skew.seconds == 0.0


@pytest.mark.parametrize(
    ("second", "as_of"),
    [
        (IDLE, 10.0),
        (replace(IDLE, received_lsn=200, replayed_lsn=200, commit_age=0.5), 9.5),
        (replace(IDLE, received_lsn=200, commit_age=510.0), -500.0),
        (replace(IDLE, is_streaming=False, commit_age=510.0), -500.0),
        (replace(IDLE, is_streaming=False, commit_age=-60.0), -500.0),
    ],
    ids=["idle", "replaying", "paused", "disconnected", "commit from the future"],
)
def test_standby_estimate(second: StandbyProgress, as_of: float) -> None:
    estimate = StandbyEstimate()
    assert estimate.update(IDLE, 0.0).as_of == -500.0
    assert estimate.update(second, 10.0) == Freshness(as_of, LagSource.ESTIMATE)


def test_standby_that_has_neither_streamed_nor_replayed_has_unknown_lag() -> None:
    assert StandbyEstimate().update(StandbyProgress(None, 100, False, None), 0.0) is None
