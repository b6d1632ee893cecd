"""Lag measurement on real standbys, promoted servers and logical subscribers."""

from __future__ import annotations

import time

import msgspec
import pytest

from proxy.problems import ProblemCode
from proxy.replication.heartbeat import HEARTBEAT_KEY, Heartbeat
from proxy.roles import Role
from proxy.routing.freshness import LagSource
from tests.postgres.support import Network, terminate_sessions
from tests.replication.support import (
    WRITER,
    monitoring,
    wait_for_lag,
    wait_for_warning,
    wait_until_cleared,
)
from tests.support.pairs import TemplatePair
from tests.support.postgres import ScratchDatabase, create_schema, select_only_user
from tests.support.processes import PostgresPair
from tests.support.waiting import until


async def test_lag_grows_only_while_replay_is_paused(
    pg: PostgresPair, migrated_database: ScratchDatabase
) -> None:
    async with (
        monitoring(Role.METASTORE, migrated_database.primary_uri) as (_, primary),
        monitoring(Role.READ_REPLICA, migrated_database.standby_uri) as (_, replica),
    ):
        await wait_for_lag(replica, lambda lag: lag < 1)
        assert primary.lag < 0.01
        await pg.pause_replay()
        try:
            paused_at = time.monotonic()
            await wait_for_lag(replica, lambda lag: lag > 1.5)
            assert replica.lag > time.monotonic() - paused_at - 0.5
            assert replica.report.heartbeat_age(time.monotonic()) > 1
        finally:
            await pg.resume_replay()
        await wait_for_lag(replica, lambda lag: lag < 1)


async def test_standby_estimates_its_lag_without_a_heartbeat(
    migrated_database: ScratchDatabase,
) -> None:
    async with monitoring(Role.READ_REPLICA, migrated_database.standby_uri) as (_, replica):
        await wait_for_lag(replica, lambda lag: lag < 1)
        assert replica.freshness.source is LagSource.STANDBY


async def test_promoted_standby_falls_behind_its_former_primary(
    dedicated_pair: PostgresPair,
) -> None:
    async with (
        monitoring(Role.METASTORE, dedicated_pair.primary_uri()) as (_, primary),
        monitoring(Role.READ_REPLICA, dedicated_pair.standby_uri()) as (_, replica),
    ):
        await until(lambda: replica.report.heartbeat_at)
        await wait_for_lag(replica, lambda lag: lag < 1)
        original = await primary.read_position()
        await dedicated_pair.promote()
        await wait_for_warning(replica, ProblemCode.STANDBY_PROMOTED)
        await wait_for_lag(replica, lambda lag: lag > 1.5)
        promoted = await replica.read_position()
        assert not promoted.in_recovery
        assert (original.timeline, promoted.timeline) == (1, 2)
        assert promoted.identity == original.identity != ""
        assert replica.report.is_promoted


async def test_lag_is_unknown_behind_a_load_balancer(migrated_database: ScratchDatabase) -> None:
    async with (
        monitoring(Role.METASTORE, migrated_database.primary_uri),
        Network(migrated_database.standby_uri, migrated_database.primary_uri).run() as network,
        monitoring(Role.READ_REPLICA, network.uri) as (database, replica),
        database.acquire() as first,
        database.acquire() as second,
    ):
        detail = await wait_for_warning(replica, ProblemCode.WAL_POSITION_UNAVAILABLE)
        assert "point each node's URI at a single server" in detail
        assert replica.lag is None
        assert replica.report.lsn is None
        network.targets.pop()
        first.terminate()
        second.terminate()
        await terminate_sessions(migrated_database)
        await wait_until_cleared(replica, ProblemCode.WAL_POSITION_UNAVAILABLE)


async def test_idle_connection_to_a_vanished_host_does_not_keep_lag_unknown(
    migrated_database: ScratchDatabase,
) -> None:
    async with (
        monitoring(Role.METASTORE, migrated_database.primary_uri),
        Network(migrated_database.standby_uri).run() as network,
        monitoring(Role.READ_REPLICA, network.uri) as (_, replica),
    ):
        await wait_for_lag(replica, lambda lag: lag < 1)
        network.targets = [Network.target(migrated_database.primary_uri)]
        network.drop_connections()
        await until(lambda: replica.report.is_promoted)
        await wait_for_lag(replica, lambda lag: lag < 1)


async def test_lag_of_a_logical_subscriber_is_unknown_once_it_stops() -> None:
    pair = TemplatePair()
    pair.settings |= {"wal_level": "logical", "wal_retrieve_retry_interval": "50ms"}
    async with pair:
        publisher = pair.primary
        await create_schema(publisher.uri())
        await pair.create_database("subscriber", template="postgres")
        subscriber = ScratchDatabase(pair, "subscriber")
        await publisher.execute("CREATE PUBLICATION metastore FOR ALL TABLES")
        await publisher.execute("SELECT pg_create_logical_replication_slot('copy', 'pgoutput')")
        await subscriber.execute(
            f"CREATE SUBSCRIPTION copy CONNECTION '{publisher.uri()}' PUBLICATION metastore"
            " WITH (create_slot = false, copy_data = false)"
        )
        async with (
            select_only_user(subscriber) as reader,
            monitoring(Role.METASTORE, publisher.uri()),
            monitoring(Role.READ_REPLICA, subscriber.uris_for(reader)[0]) as (_, replica),
        ):
            await until(lambda: not replica.report.warnings, lambda: replica.report)
            await wait_for_lag(replica, lambda lag: lag < 1)
            await subscriber.execute("ALTER SUBSCRIPTION copy DISABLE")
            detail = await wait_for_warning(replica, ProblemCode.DATABASE_DIVERGED)
            assert "subscription is not running" in detail
            assert replica.lag is None


async def test_database_without_heartbeat_or_writers_is_served_with_a_warning(
    migrated_database: ScratchDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("proxy.replication.lag.WRITER_GRACE_SECONDS", 0.0)
    uri = migrated_database.primary_uri
    async with monitoring(Role.READ_REPLICA, uri) as (_, replica):
        await wait_for_warning(replica, ProblemCode.LAG_UNVERIFIED)
        await wait_for_lag(replica, lambda lag: lag < 1)
        async with monitoring(Role.METASTORE, uri, heartbeat_interval=None):
            await wait_until_cleared(replica, ProblemCode.LAG_UNVERIFIED)


async def test_restored_database_with_a_leftover_heartbeat_is_served_while_it_has_a_writer(
    migrated_database: ScratchDatabase,
) -> None:
    leftover = Heartbeat(at=0.0, timeline=1, writer=WRITER, identity="1/1")
    value = msgspec.json.encode(leftover).decode()
    await migrated_database.execute(f"INSERT INTO kv VALUES ('{HEARTBEAT_KEY}', '{value}')")
    uri = migrated_database.primary_uri
    async with monitoring(Role.READ_REPLICA, uri) as (_, replica):
        await wait_for_warning(replica, ProblemCode.DATABASE_DIVERGED)
        async with monitoring(Role.METASTORE, uri, heartbeat_interval=None):
            await wait_for_warning(replica, ProblemCode.LAG_UNVERIFIED)
            await wait_for_lag(replica, lambda lag: lag < 1)
