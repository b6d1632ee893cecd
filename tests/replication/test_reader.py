"""Reading WAL positions, including on servers that restrict the necessary functions."""

from __future__ import annotations

import asyncio
import time

import pytest

from proxy import errors
from proxy.problems import ProblemCode
from proxy.roles import Role
from tests.replication.support import (
    monitoring,
    wait_for_lag,
    wait_for_problem,
    wait_until_cleared,
    wait_until_usable,
    warnings_of,
)
from tests.support.postgres import Credentials, ScratchDatabase
from tests.support.processes import PostgresPair
from tests.support.waiting import until

WAL_FUNCTIONS = ("pg_last_wal_replay_lsn", "pg_current_wal_insert_lsn")


@pytest.fixture
async def restricted_database(migrated_database: ScratchDatabase) -> ScratchDatabase:
    """A database whose WAL position functions fail, as they do on Amazon Aurora."""
    for name in WAL_FUNCTIONS:
        await migrated_database.execute(
            f"""
            ALTER FUNCTION pg_catalog.{name} RENAME TO original_{name};
            CREATE FUNCTION pg_catalog.{name}() RETURNS pg_lsn LANGUAGE plpgsql AS $$ BEGIN
                RAISE EXCEPTION 'not supported here' USING ERRCODE = '0A000';
            END $$
            """
        )
    await migrated_database.pair.wait_caught_up()
    return migrated_database


async def test_standby_reaches_the_position_of_an_idle_primary(
    migrated_database: ScratchDatabase,
) -> None:
    primary_uri = migrated_database.primary_uri
    async with (
        monitoring(Role.METASTORE, primary_uri, heartbeat_interval=None) as (_, primary),
        monitoring(Role.READ_REPLICA, migrated_database.standby_uri) as (_, replica),
    ):
        # After a WAL switch, the insert position is past a segment header, where no record ends.
        for statement in ("INSERT INTO kv VALUES ('a', 'b')", "SELECT pg_switch_wal()"):
            await migrated_database.execute(statement)
            position = await primary.read_position()
            assert position.lsn is not None
            assert await replica.wait_for_position(position.lsn, 10.0)
        assert not await replica.wait_for_position(2**60, 0.05)


async def test_concurrent_reads_are_coalesced(migrated_database: ScratchDatabase) -> None:
    async with monitoring(Role.METASTORE, migrated_database.primary_uri) as (_, monitor):
        positions = await asyncio.gather(*(monitor.read_position() for _ in range(200)))
        assert len({position.clock for position in positions}) <= 3


async def test_frozen_database_fails_all_readers_promptly(dedicated_pair: PostgresPair) -> None:
    async with monitoring(Role.METASTORE, dedicated_pair.primary_uri()) as (_, monitor):
        dedicated_pair.primary.pause()
        try:
            started = time.monotonic()
            reads = [monitor.read_position() for _ in range(20)]
            results = await asyncio.gather(*reads, return_exceptions=True)
            assert all(isinstance(result, errors.MetastoreError) for result in results)
            assert time.monotonic() - started < 4
            await wait_for_problem(monitor, ProblemCode.DATABASE_UNREACHABLE)
            assert monitor.lag is None
        finally:
            dedicated_pair.primary.resume()
        await wait_until_usable(monitor)


async def test_position_is_available_without_the_control_file(
    migrated_database: ScratchDatabase, readonly_user: Credentials
) -> None:
    await migrated_database.execute(
        "REVOKE EXECUTE ON FUNCTION pg_control_system, pg_control_checkpoint, pg_control_recovery"
        " FROM PUBLIC"
    )
    await migrated_database.pair.wait_caught_up()
    _, uri = migrated_database.uris_for(readonly_user)
    async with (
        monitoring(Role.METASTORE, migrated_database.primary_uri),
        monitoring(Role.READ_REPLICA, uri) as (_, monitor),
    ):
        await until(lambda: monitor.lag is not None and monitor.report.heartbeat_at is not None)
        position = await monitor.read_position()
        assert position.lsn is not None
        assert position.identity == ""
        assert position.timeline == 1
        assert (
            "pg_control_system" in warnings_of(monitor)[ProblemCode.DATABASE_IDENTITY_UNAVAILABLE]
        )


async def test_heartbeat_measures_lag_without_wal_positions(
    restricted_database: ScratchDatabase, caplog: pytest.LogCaptureFixture
) -> None:
    async with (
        monitoring(Role.METASTORE, restricted_database.primary_uri) as (_, primary),
        monitoring(Role.READ_REPLICA, restricted_database.standby_uri) as (_, replica),
    ):
        await wait_for_lag(replica, lambda lag: lag < 2)
        for monitor in (primary, replica):
            assert (
                "not supported here" in warnings_of(monitor)[ProblemCode.WAL_POSITION_UNAVAILABLE]
            )
            assert (await monitor.read_position()).lsn is None
        assert await primary.wait_for_position(2**60, 0.0)
        with pytest.raises(errors.Db, match="not supported here"):
            await replica.wait_for_position(1, 0.0)
    # Each node logs the warning once.
    assert caplog.text.count("not supported here") == 2


async def test_restricted_functions_are_retried(
    restricted_database: ScratchDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("proxy.replication.reader.FULL_QUERY_INTERVAL_SECONDS", 0.1)
    async with monitoring(Role.READ_REPLICA, restricted_database.standby_uri) as (_, monitor):
        assert ProblemCode.WAL_POSITION_UNAVAILABLE in warnings_of(monitor)
        for name in WAL_FUNCTIONS:
            await restricted_database.execute(
                f"DROP FUNCTION pg_catalog.{name}();"
                f"ALTER FUNCTION pg_catalog.original_{name} RENAME TO {name}"
            )
        await wait_until_cleared(monitor, ProblemCode.WAL_POSITION_UNAVAILABLE)
        assert monitor.report.lsn is not None
