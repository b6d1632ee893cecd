"""Positions in the WAL, the heartbeat, and how old a replica says its data may be."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace

import pytest

from proxy import errors
from proxy.postgres.position import Position
from proxy.replication.heartbeat import (
    HEARTBEAT_KEY,
    Heartbeat,
    HeartbeatStamper,
    HeartbeatWriter,
    parse_heartbeat,
)
from proxy.replication.lag import FreshnessEstimator, StandbyView
from proxy.roles import Role
from proxy.routing.freshness import Freshness, LagSource
from tests.postgres.monitoring import BEAT, lag_is, monitoring
from tests.postgres.support import Network, opened
from tests.support.postgres import Scratch
from tests.support.processes import PostgresPair
from tests.support.waiting import until

AGE = "SELECT extract(epoch FROM now()) - (value::json ->> 'at')::float8 FROM kv WHERE key = $1"


@asynccontextmanager
async def _paused(pair: PostgresPair) -> AsyncIterator[None]:
    await pair.pause_replay()
    try:
        yield
    finally:
        await pair.resume_replay()


class TestLag:
    async def test_a_replica_of_an_idle_primary_is_young_and_a_paused_one_grows_old(
        self, pg: PostgresPair, migrated_database: Scratch
    ) -> None:
        async with (
            monitoring(Role.METASTORE, migrated_database.primary_uri) as (_, primary),
            monitoring(Role.READ_REPLICA, migrated_database.standby_uri) as (_, replica),
        ):
            await lag_is(replica, lambda lag: lag < 1)
            assert (primary.lag or 0.0) < 0.01
            async with _paused(pg):
                since = time.monotonic()
                await lag_is(replica, lambda lag: lag > 1.5)
                assert replica.lag is not None
                assert replica.lag > time.monotonic() - since - 0.5
                assert replica.heartbeat_age is not None
                assert replica.heartbeat_age > 1
            await lag_is(replica, lambda lag: lag < 1)

    async def test_without_a_heartbeat_a_standby_tells_by_its_own_view(
        self, migrated_database: Scratch
    ) -> None:
        async with monitoring(Role.READ_REPLICA, migrated_database.standby_uri) as (_, replica):
            await lag_is(replica, lambda lag: lag < 1)
            assert replica.freshness is not None
            assert replica.freshness.source is LagSource.STANDBY

    async def test_a_promoted_replica_grows_old_apart_from_its_primary(
        self, own_pair: PostgresPair
    ) -> None:
        async with (
            monitoring(Role.METASTORE, own_pair.primary_uri()) as (_, primary),
            monitoring(Role.READ_REPLICA, own_pair.standby_uri()) as (_, replica),
        ):
            await lag_is(replica, lambda lag: lag < 1)
            before = await primary.read_position()
            await own_pair.promote()
            await lag_is(replica, lambda lag: lag > 1.5)
            after = await replica.read_position()
            assert (after.in_recovery, after.timeline, before.timeline) == (False, 2, 1)
            assert after.identity == before.identity != ""
            assert replica.is_promoted
            assert "promoted" in replica.report.warnings

    async def test_a_balancer_before_two_servers_makes_it_unknown(
        self, migrated_database: Scratch
    ) -> None:
        standby, primary = migrated_database.standby_uri, migrated_database.primary_uri
        async with (
            monitoring(Role.METASTORE, primary),
            Network(standby, primary).run() as network,
            monitoring(Role.READ_REPLICA, network.uri) as (database, replica),
            AsyncExitStack() as stack,
        ):
            connections = [await stack.enter_async_context(database.acquire()) for _ in range(2)]
            await until(lambda: replica.lag is None and replica.lsn is None)
            assert "name one server in the URI" in replica.report.warnings["position"]
            network.targets.pop()
            for connection in connections:
                connection.terminate()
            await migrated_database.value(
                "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity"
                " WHERE datname = current_database() AND pid <> pg_backend_pid()"
            )
            await until(
                lambda: "position" not in replica.report.warnings, lambda: replica.report.warnings
            )

    async def test_a_host_that_was_lost_without_a_word_makes_it_unknown_for_a_moment(
        self, migrated_database: Scratch
    ) -> None:
        """Nobody uses the idle connection to it, by which the pool would notice."""
        standby, primary = migrated_database.standby_uri, migrated_database.primary_uri
        async with (
            monitoring(Role.METASTORE, primary),
            Network(standby).run() as network,
            monitoring(Role.READ_REPLICA, network.uri) as (_, replica),
        ):
            await lag_is(replica, lambda lag: lag < 1)
            network.targets = Network(primary).targets
            network.drop_connections()
            await until(lambda: replica.is_promoted)
            await lag_is(replica, lambda lag: lag < 1)


STANDBY = Position(
    in_recovery=True,
    lsn=1,
    timeline=1,
    identity="1/1",
    incarnation="",
    process=1,
    is_read_only=False,
    clock=1000.0,
    sender_ahead=None,
)
PRIMARY = replace(STANDBY, in_recovery=False)


FOLLOWING = StandbyView(5, has_replayed_all=True, is_receiving=True, commit_age=40.0)
CUT_OFF = FOLLOWING._replace(is_receiving=False)


@pytest.mark.parametrize(
    ("shown", "expected"),
    [
        # The time of each look, the server's state, its heartbeat and its own view.
        ([(10, STANDBY, 999.5, None)], (9.5, "heartbeat")),
        ([(10, PRIMARY, 999.5, None)], (9.5, "heartbeat")),
        ([(10, PRIMARY, None, None)], (10, "wal")),
        ([(10, STANDBY, None, None)], None),
        # The stamp lies 5 s in the future: the clocks differ by as much at least.
        ([(10, STANDBY, 1005.0, None)], (10, "heartbeat")),
        (
            [(10, STANDBY, 1005.0, None), (30, replace(STANDBY, clock=1020.0), 1005.0, None)],
            (10, "heartbeat"),
        ),
        ([(10, replace(STANDBY, sender_ahead=3.0), 999.0, None)], (6, "heartbeat")),
        # Nobody stamps any more.
        ([(10, STANDBY, 800.0, None)], None),
        ([(10, PRIMARY, 800.0, None)], (10, "wal")),
        # It was promoted, and writes go to another server.
        (
            [(10, STANDBY, 999.5, None), (310, replace(PRIMARY, clock=1300.0), 999.5, None)],
            (9.5, "heartbeat"),
        ),
        # By itself a standby knows that it is fresh once nothing more has arrived for a while.
        ([(10, STANDBY, None, FOLLOWING)], (-30, "standby")),
        ([(10, STANDBY, None, FOLLOWING), (11, STANDBY, None, FOLLOWING)], (11, "standby")),
        ([(10, STANDBY, None, FOLLOWING), (11, STANDBY, None, CUT_OFF)], (-29, "standby")),
    ],
)
def test_as_of_when_data_is_fresh(
    shown: list[tuple[float, Position, float | None, StandbyView | None]],
    expected: tuple[float, str] | None,
) -> None:
    estimator = FreshnessEstimator()
    for now, position, stamp, view in shown:
        heartbeat = None if stamp is None else Heartbeat(stamp)
        found = estimator.observe(position, heartbeat, view, now)
    assert found == (expected and Freshness(expected[0], LagSource(expected[1])))


class TestHeartbeat:
    async def test_one_node_stamps_and_another_takes_over(self, migrated_database: Scratch) -> None:
        async with opened(migrated_database.primary_uri) as database:
            writers = [HeartbeatWriter(name, "cluster", 7, "10.0.0.1:7280") for name in "ab"]
            first, second = (HeartbeatStamper(database, each, interval=1) for each in writers)
            assert await first.beat() is None
            for _ in range(3):
                seen = await second.beat()
                assert seen is not None
                assert (seen.writer, seen.timeline) == (writers[0], 1)
                started = time.monotonic()
                assert await first.beat() is None

            async def takes_over() -> bool:
                return await second.beat() is None

            await until(takes_over)
            assert time.monotonic() - started > 1.9
            assert (await first.beat() or Heartbeat(0.0)).writer == writers[1]
            first.connection.close()
            second.connection.close()

    async def test_nodes_that_start_at_once_agree(self, migrated_database: Scratch) -> None:
        async with opened(migrated_database.primary_uri) as database:
            stampers = [
                HeartbeatStamper(database, HeartbeatWriter(str(each), "", 1), interval=60)
                for each in range(5)
            ]
            await asyncio.gather(*(each.beat() for each in stampers))
            seen = await asyncio.gather(*(each.beat() for each in stampers))
            assert seen.count(None) == 1
            for each in stampers:
                each.connection.close()

    async def test_a_stamp_does_not_wait_for_a_synchronous_standby(
        self, module_pair: PostgresPair
    ) -> None:
        server = module_pair.primary
        async with monitoring(Role.METASTORE, server.uri()):
            await server.execute("ALTER SYSTEM SET synchronous_standby_names = 'nobody'")
            await server.execute("SELECT pg_reload_conf()")
            try:

                async def is_young() -> bool:
                    shown = await server.value("SHOW synchronous_standby_names")
                    age = await server.value(AGE, HEARTBEAT_KEY)
                    return shown == "nobody" and age is not None and age < BEAT

                await until(is_young)
            finally:
                await server.execute("ALTER SYSTEM RESET synchronous_standby_names")
                await server.execute("SELECT pg_reload_conf()")

    @pytest.mark.parametrize(
        "text", [None, "", "5", "{}", '{"at": "x"}', '{"at": NaN}', '{"at": 1e999}', "[1]"]
    )
    def test_a_value_that_is_no_stamp_is_none(self, text: str | None) -> None:
        assert parse_heartbeat(text) is None

    def test_a_stamp_of_an_early_version_has_no_writer(self) -> None:
        assert parse_heartbeat('{"at": 5, "lsn": "0/1"}') == Heartbeat(5.0, 0, None)


class TestPositions:
    async def test_a_replica_reaches_what_an_idle_primary_tells(
        self, migrated_database: Scratch
    ) -> None:
        async with (
            monitoring(Role.METASTORE, migrated_database.primary_uri, heartbeat=None) as (_, one),
            monitoring(Role.READ_REPLICA, migrated_database.standby_uri) as (_, two),
        ):
            for statement in (
                "INSERT INTO kv VALUES ('a', 'b')",
                # Behind it is the header of a segment, at which no record ends.
                "SELECT pg_switch_wal()",
            ):
                await migrated_database.execute(statement)
                position = await one.read_position()
                assert position.lsn is not None
                assert await two.wait_for_position(position.lsn, 10.0)
            assert not await two.wait_for_position(2**60, 0.05)

    async def test_concurrent_callers_share_questions(self, migrated_database: Scratch) -> None:
        async with monitoring(Role.METASTORE, migrated_database.primary_uri) as (_, monitor):
            answers = await asyncio.gather(*(monitor.read_position() for _ in range(200)))
            assert len({answer.clock for answer in answers}) <= 3

    async def test_a_database_that_hangs_is_an_error_for_all_callers_in_time(
        self, module_pair: PostgresPair
    ) -> None:
        async with monitoring(Role.METASTORE, module_pair.primary.uri()) as (_, monitor):
            module_pair.primary.pause()
            try:
                started = time.monotonic()
                answers = await asyncio.gather(
                    *(monitor.read_position() for _ in range(20)), return_exceptions=True
                )
                assert all(isinstance(each, errors.MetastoreError) for each in answers)
                assert time.monotonic() - started < 4
                await until(lambda: monitor.report.problem and monitor.lag is None)
            finally:
                module_pair.primary.resume()
            await until(lambda: not monitor.report.problem)
