"""A node's database over time: late, without a schema, gone, with fewer rights than usual."""

from __future__ import annotations

import asyncio

import pytest
from proxy.routing.state import NodeReport, judge

from proxy import errors
from proxy.config import PoolSettings, PostgresFlags
from proxy.postgres import migrations
from proxy.replication.heartbeat import HEARTBEAT_KEY, HeartbeatWriter
from proxy.roles import Role
from tests.postgres.monitoring import create_monitor, is_ready, lag_is, monitoring, stays_ready
from tests.postgres.support import Network, database_at
from tests.support.postgres import Credentials, Scratch
from tests.support.processes import PostgresPair
from tests.support.waiting import until

FLAGS = PostgresFlags(skip_migrations=True)


async def test_nodes_start_in_any_order(fresh_database: Scratch) -> None:
    async with monitoring(Role.READ_REPLICA, fresh_database.standby_uri, wait=False) as (
        _,
        replica,
    ):
        await until(lambda: "never created" in replica.report.schema_problem)
        assert replica.report.problem == ""
        async with monitoring(Role.METASTORE, fresh_database.primary_uri):
            await until(lambda: is_ready(replica), lambda: replica.report)
            # The deferred migration follows.
            recorded = "SELECT count(*) FROM _sqlx_migrations"
            await until(lambda: _value_is(fresh_database, recorded, 29))


async def _value_is(scratch: Scratch, sql: str, expected: object) -> bool:
    return await scratch.value(sql) == expected


async def test_a_migration_that_fails_ends_the_node(migrated_database: Scratch) -> None:
    await migrated_database.execute("UPDATE _sqlx_migrations SET success = false WHERE version = 3")
    database, monitor = create_monitor(Role.METASTORE, migrated_database.primary_uri)
    with pytest.raises(errors.Internal, match="migration 3 is dirty"):
        await monitor.run(HeartbeatWriter("node-1", "cluster", 1))
    await database.close()


@pytest.fixture
def _checks_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("proxy.replication.monitor.SCHEMA_INTERVAL", 0.5)


@pytest.mark.usefixtures("_checks_often")
async def test_a_database_that_was_made_anew_serves_again_after_migrate(
    pg: PostgresPair, migrated_database: Scratch
) -> None:
    name, uri = migrated_database.name, migrated_database.primary_uri
    async with monitoring(Role.METASTORE, uri, flags=FLAGS) as (database, monitor):
        await pg.drop_database(name)
        await until(lambda: "does not exist" in str(monitor.report), timeout=10)
        await pg.create_database(name)
        await until(lambda: "never created" in monitor.report.schema_problem, timeout=10)
        await migrations.apply(database_at(uri))
        await until(lambda: is_ready(monitor), lambda: monitor.report, timeout=10)
        assert await database.fetchval("SELECT count(*) FROM indexes") == 0


@pytest.mark.usefixtures("_checks_often")
async def test_a_node_without_grants_names_them_and_nothing_else(
    migrated_database: Scratch, readonly_user: Credentials
) -> None:
    user, uri = readonly_user.user, migrated_database.uris_as(readonly_user)[0]
    await migrated_database.execute(f'REVOKE SELECT ON ALL TABLES IN SCHEMA public FROM "{user}"')

    def problems() -> list[str]:
        return list(judge(NodeReport(database=monitor.report), 0.0).problems.values())

    async with monitoring(Role.READ_REPLICA, uri, wait=False) as (_, monitor):
        grant = f'run `GRANT SELECT ON ALL TABLES IN SCHEMA public TO "{user}"`'
        await until(lambda: [grant in one for one in problems()] == [True], problems)
        await migrated_database.execute(f'GRANT SELECT ON ALL TABLES IN SCHEMA public TO "{user}"')
        await until(lambda: is_ready(monitor))
        # A right that is lost later is a warning: other calls succeed.
        await migrated_database.execute(f'REVOKE SELECT ON kv FROM "{user}"')
        await until(lambda: grant in monitor.report.warnings.get("grants", ""))
        await stays_ready(monitor)


async def test_one_failed_probe_is_no_problem_yet(migrated_database: Scratch) -> None:
    uri = migrated_database.primary_uri
    async with monitoring(Role.METASTORE, uri, flags=FLAGS) as (_, monitor):
        await migrated_database.value(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity"
            " WHERE application_name = 'metastore-proxy-monitor'"
        )
        await stays_ready(monitor)


async def test_a_node_that_may_not_stamp_serves_and_names_the_grant(
    migrated_database: Scratch, readonly_user: Credentials
) -> None:
    uri = migrated_database.uris_as(readonly_user)[0]
    async with monitoring(Role.METASTORE, uri, flags=FLAGS) as (_, monitor):
        grant = "run `GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO"
        await until(lambda: grant in monitor.report.warnings.get("heartbeat", ""))
        await migrated_database.execute(
            f'GRANT INSERT, UPDATE ON ALL TABLES IN SCHEMA public TO "{readonly_user.user}"'
        )
        await until(lambda: "heartbeat" not in monitor.report.warnings)
        stamps = f"SELECT count(*) FROM kv WHERE key = '{HEARTBEAT_KEY}'"
        assert await migrated_database.value(stamps) == 1
        assert is_ready(monitor)


async def test_a_control_file_that_may_not_be_read_is_done_without(
    migrated_database: Scratch, readonly_user: Credentials
) -> None:
    for name in ("system", "checkpoint", "recovery"):
        await migrated_database.execute(
            f"REVOKE EXECUTE ON FUNCTION pg_control_{name}() FROM PUBLIC"
        )
    await migrated_database.pair.wait_caught_up()
    uri = migrated_database.uris_as(readonly_user)[1]
    async with (
        monitoring(Role.METASTORE, migrated_database.primary_uri),
        monitoring(Role.READ_REPLICA, uri) as (_, monitor),
    ):
        await until(lambda: monitor.lag is not None)
        position = await monitor.read_position()
        assert position.lsn is not None
        assert (position.identity, position.timeline) == ("", 1)
        assert "pg_control_system" in monitor.report.warnings["identity"]


class TestHiddenPositions:
    """Managed services refuse to tell positions in the WAL."""

    @pytest.fixture
    async def blind(self, migrated_database: Scratch) -> Scratch:
        """A database where functions of the same names refuse, as Amazon Aurora's do."""
        functions = (
            ("pg_last_wal_replay_lsn", "", "pg_lsn"),
            ("pg_current_wal_insert_lsn", "", "pg_lsn"),
        )
        for name, arguments, result in functions:
            await migrated_database.execute(
                f"""
                ALTER FUNCTION pg_catalog.{name} RENAME TO own_{name};
                CREATE FUNCTION pg_catalog.{name}({arguments}) RETURNS {result}
                LANGUAGE plpgsql AS $$ BEGIN
                    RAISE EXCEPTION 'not supported here' USING ERRCODE = '0A000';
                END $$
                """
            )
        await migrated_database.pair.wait_caught_up()
        return migrated_database

    async def test_nodes_serve_with_one_warning_and_the_age_by_the_heartbeat(
        self, blind: Scratch, caplog: pytest.LogCaptureFixture
    ) -> None:
        async with (
            monitoring(Role.METASTORE, blind.primary_uri) as (_, primary),
            monitoring(Role.READ_REPLICA, blind.standby_uri) as (_, replica),
        ):
            await until(lambda: replica.lag is not None and replica.lag < 2)
            for monitor in (primary, replica):
                assert "not supported here" in monitor.report.warnings["position"]
                assert (await monitor.read_position()).lsn is None
            # What a primary shows is the newest there is.
            assert await primary.wait_for_position(2**60, 0.0)
            with pytest.raises(errors.Db, match="not supported here"):
                await replica.wait_for_position(1, 0.0)
        told = [each for each in caplog.records if "not supported here" in each.message]
        assert len(told) == 2

    async def test_a_position_that_is_told_later_is_taken_up(
        self, blind: Scratch, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("proxy.replication.lag.ASK_AGAIN", 0.1)
        async with monitoring(Role.READ_REPLICA, blind.standby_uri) as (_, monitor):
            assert "position" in monitor.report.warnings
            for name in ("pg_last_wal_replay_lsn", "pg_current_wal_insert_lsn"):
                await blind.execute(
                    f"DROP FUNCTION pg_catalog.{name}();"
                    f"ALTER FUNCTION pg_catalog.own_{name} RENAME TO {name}"
                )
            await until(
                lambda: monitor.lsn is not None and "position" not in monitor.report.warnings
            )


async def test_a_database_in_another_region_serves(migrated_database: Scratch) -> None:
    """Each round trip takes 150 ms, and a connection takes many."""
    async with (
        Network(migrated_database.primary_uri, delay=0.075).run() as near,
        Network(migrated_database.standby_uri, delay=0.075).run() as far,
        monitoring(Role.METASTORE, near.uri) as (_, primary),
        monitoring(Role.READ_REPLICA, far.uri) as (_, replica),
    ):
        for monitor in (primary, replica):
            await stays_ready(monitor)
            await lag_is(monitor, lambda lag: lag < 1)
            assert "heartbeat" not in monitor.report.warnings


@pytest.mark.parametrize("change", ["PASSWORD 'another'", "CONNECTION LIMIT 1", "NOLOGIN"])
async def test_a_node_that_has_connections_serves_while_the_server_takes_no_new_ones(
    migrated_database: Scratch,
    readonly_user: Credentials,
    monkeypatch: pytest.MonkeyPatch,
    change: str,
) -> None:
    monkeypatch.setattr("proxy.replication.monitor.ACCESS_INTERVAL", 0.3)
    monkeypatch.setattr("proxy.replication.monitor.SCHEMA_INTERVAL", 0.3)
    uri = migrated_database.uris_as(readonly_user)[0]
    pool = PoolSettings(max_connections=3, max_lifetime=0.5)
    async with monitoring(Role.READ_REPLICA, uri, pool=pool) as (database, monitor):
        await migrated_database.execute(f'ALTER ROLE "{readonly_user.user}" {change}')
        await until(lambda: "access" in monitor.report.warnings)
        # As a firewall or the server may end it at any time.
        await migrated_database.value(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity"
            " WHERE application_name = 'metastore-proxy-monitor'"
        )
        # More at once than there are connections.
        for _ in range(3):
            calls = (database.fetchval("SELECT 1") for _ in range(10))
            assert await asyncio.gather(*calls) == [1] * 10
            await stays_ready(monitor)
        # Without calls as well.
        await stays_ready(monitor, probes=20)


async def test_a_node_starts_on_a_read_only_primary_and_writes_once_that_ends(
    migrated_database: Scratch,
) -> None:
    """Sessions keep the setting of their database that they began with."""
    server, change = migrated_database.pair.primary, f"ALTER DATABASE {migrated_database.name}"
    await server.execute(f"{change} SET default_transaction_read_only = on")
    async with monitoring(Role.METASTORE, migrated_database.primary_uri) as (database, monitor):
        assert is_ready(monitor)
        await until(lambda: "read_only" in monitor.report.warnings)
        await server.execute(f"{change} RESET default_transaction_read_only")
        await until(lambda: not monitor.report.warnings, lambda: monitor.report)
        await database.execute("INSERT INTO kv VALUES ('a', 'b')")


async def test_a_missing_synchronous_standby_is_named_also_while_no_write_waits(
    own_pair: PostgresPair,
) -> None:
    """Callers give up, and an alert needs a problem that lasts."""
    server, said = own_pair.primary, "synchronous_standby"
    async with monitoring(Role.METASTORE, server.uri()) as (_, monitor):
        await server.execute("ALTER SYSTEM SET synchronous_standby_names = 'nobody'")
        await server.execute("SELECT pg_reload_conf()")
        await until(lambda: said in monitor.report.warnings)
        await server.execute("ALTER SYSTEM SET synchronous_standby_names = '*'")
        await server.execute("SELECT pg_reload_conf()")
        await until(lambda: said not in monitor.report.warnings)
        await own_pair.standby.stop()
        await until(lambda: said in monitor.report.warnings)
