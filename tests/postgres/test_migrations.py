"""Migrations: the schema that they leave, several nodes at once, failures, and the check."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import asyncpg
import pytest

from proxy import errors
from proxy.postgres import migrations
from proxy.postgres.migrations import DeferredOutcome, Migration, State, known_migrations
from tests.postgres.catalog import EXPECTED, SECTIONS, read_catalog
from tests.postgres.support import Network, count_sessions, database_at, has_no_sessions, opened
from tests.support.postgres import Credentials, Scratch
from tests.support.waiting import until

REQUIRED = known_migrations(deferred=False)
VERSIONS = "SELECT array_agg(version::int ORDER BY version) FROM _sqlx_migrations"
REMEDY = "run `metastore-proxy migrate` or start a metastore node on the primary"
INDEX = "splits_maturity_timestamp_idx"
INDEX_IS_VALID = f"SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass('{INDEX}')"


def _migration(sql: str, version: int = 1) -> Migration:
    return Migration(version, "mine", b"\x01" * 48, is_deferred=False, sql=sql)


@pytest.fixture
async def required_database(migrated_database: Scratch) -> Scratch:
    """A database with the required migrations alone."""
    await migrated_database.execute(
        f"DROP INDEX {INDEX}; DELETE FROM _sqlx_migrations WHERE version = 29"
    )
    return migrated_database


@asynccontextmanager
async def _session(scratch: Scratch) -> AsyncIterator[asyncpg.Connection[asyncpg.Record]]:
    connection = await asyncpg.connect(scratch.primary_uri)
    try:
        yield connection
    finally:
        await connection.close()


class TestApplying:
    @pytest.mark.parametrize("stop", [0, 1, 9, 18, 24, 27])
    async def test_a_database_at_any_version_gets_quickwits_schema(
        self, fresh_database: Scratch, stop: int
    ) -> None:
        database = database_at(fresh_database.primary_uri)
        first = await migrations.apply(database, migrations=REQUIRED[:stop])
        rest = await migrations.apply(database, from_0_8=True)
        assert (first, rest) == (REQUIRED[:stop], REQUIRED[stop:])
        assert await migrations.apply_deferred(database) is DeferredOutcome.APPLIED
        assert database.stats().open == 0
        async with _session(fresh_database) as connection:
            found = await read_catalog(connection)
            assert await connection.fetchval("SELECT min(execution_time) FROM _sqlx_migrations") > 0
        ours = [one for one in found["indexes"] if one["name"] == migrations.CHANGES_INDEX]
        assert len(ours) == 1
        found["indexes"].remove(ours[0])
        for section in SECTIONS:
            assert found[section] == EXPECTED[section]

    async def test_a_migrated_database_needs_no_right_to_write(
        self, migrated_database: Scratch, readonly_user: Credentials
    ) -> None:
        database = database_at(migrated_database.uris_as(readonly_user)[0])
        assert await migrations.apply(database) == ()

    async def test_a_missing_version_below_others_is_applied(
        self, migrated_database: Scratch
    ) -> None:
        await migrated_database.execute(
            """
            DROP TABLE kv;
            DELETE FROM _sqlx_migrations WHERE version = 24;
            INSERT INTO _sqlx_migrations VALUES (30, 'of-a-newer-one', now(), true, '\\x00', 1);
            """
        )
        applied = await migrations.apply(database_at(migrated_database.primary_uri))
        assert [each.version for each in applied] == [24]

    async def test_a_failure_leaves_nothing_behind(self, fresh_database: Scratch) -> None:
        steps = [_migration("CREATE TABLE one ()"), _migration("SELECT 1 / 0", version=2)]
        database = database_at(fresh_database.primary_uri)
        with pytest.raises(errors.Internal) as caught:
            await migrations.apply(database, migrations=steps)
        assert caught.value.message == "failed to run PostgreSQL migrations"
        assert caught.value.cause == "migration 2 (mine) failed: division by zero"
        assert await fresh_database.value("SELECT to_regclass('one')::text") is None
        assert await migrations.apply(database) == REQUIRED

    async def test_a_cancelled_migration_leaves_nothing_behind(
        self, fresh_database: Scratch
    ) -> None:
        database = database_at(fresh_database.primary_uri)
        slow = _migration("CREATE TABLE one (); SELECT pg_sleep(600)")
        task = asyncio.create_task(migrations.apply(database, migrations=[slow]))
        await until(lambda: count_sessions(fresh_database, "wait_event = 'PgSleep'"))
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert await migrations.apply(database) == REQUIRED

    async def test_a_lost_connection_is_no_failed_migration(self, fresh_database: Scratch) -> None:
        dying = _migration("SELECT pg_terminate_backend(pg_backend_pid())")
        with pytest.raises(errors.Connection, match=r"migration 1 \(mine\) failed"):
            await migrations.apply(database_at(fresh_database.primary_uri), migrations=[dying])

    @pytest.mark.parametrize(
        ("change", "cause"),
        [
            ("success = false", r"migration 27 is dirty \("),
            (
                "checksum = '\\xbeef'",
                r"migration 27 \(.*\) differs between",
            ),
        ],
    )
    async def test_a_wrong_record_is_refused_before_anything_is_applied(
        self, migrated_database: Scratch, change: str, cause: str
    ) -> None:
        await migrated_database.execute(
            f"UPDATE _sqlx_migrations SET {change} WHERE version = 27;"
            "DELETE FROM _sqlx_migrations WHERE version = 1"
        )
        with pytest.raises(errors.Internal, match=cause):
            await migrations.apply(database_at(migrated_database.primary_uri))

    async def test_a_standby_and_a_read_only_session_are_refused(
        self, fresh_database: Scratch
    ) -> None:
        standby = database_at(fresh_database.standby_uri)
        with pytest.raises(errors.Internal, match="is a standby: point `metastore_uri` at"):
            await migrations.apply(standby)
        read_only = database_at(fresh_database.primary_uri, read_only=True)
        with pytest.raises(errors.Internal, match="unset `QW_POSTGRES_READ_ONLY`"):
            await migrations.apply(read_only)

    async def test_a_user_who_may_not_create_tables_is_told_the_grant(
        self, fresh_database: Scratch
    ) -> None:
        await fresh_database.execute("CREATE ROLE no_creator LOGIN PASSWORD 'secret'")
        uri = fresh_database.pair.primary_uri(
            fresh_database.name, user="no_creator", password="secret"
        )
        grant = (
            'run `GRANT USAGE, CREATE ON SCHEMA public TO "no_creator"`; or run `metastore-proxy'
        )
        try:
            with pytest.raises(errors.Internal, match=grant):
                await migrations.apply(database_at(uri))
        finally:
            await fresh_database.execute("DROP ROLE no_creator")


class TestSeveralNodes:
    @pytest.mark.parametrize(("name", "key"), [("quickwit-metastore", 4209402429826479886)])
    def test_the_lock_is_the_one_of_quickwit(self, name: str, key: int) -> None:
        assert migrations.lock_key(name) == key

    async def test_nodes_that_start_at_once_migrate_once(self, fresh_database: Scratch) -> None:
        databases = [database_at(fresh_database.primary_uri) for _ in range(4)]
        applied = await asyncio.gather(*map(migrations.apply, databases))
        assert sorted(map(len, applied)) == [0, 0, 0, 28]
        outcomes = await asyncio.gather(*map(migrations.apply_deferred, databases))
        assert outcomes.count(DeferredOutcome.APPLIED) == 1
        assert DeferredOutcome.FAILED not in outcomes
        assert await fresh_database.value(VERSIONS) == list(range(1, 30))

    async def test_a_node_of_quickwit_is_waited_for_beyond_the_timeouts_of_the_role(
        self, fresh_database: Scratch
    ) -> None:
        await fresh_database.execute(
            f"ALTER DATABASE {fresh_database.name} SET statement_timeout = '1s';"
            f"ALTER DATABASE {fresh_database.name} SET lock_timeout = '200ms'"
        )
        database, key = (
            database_at(fresh_database.primary_uri),
            migrations.lock_key(fresh_database.name),
        )
        async with _session(fresh_database) as other:
            # As sqlx does, for the session.
            await other.execute("SELECT pg_advisory_lock($1)", key)
            waiting = asyncio.create_task(migrations.apply(database, from_0_8=True))
            overdue = (
                "query LIKE '%try_advisory%' AND clock_timestamp() - xact_start > interval '1.1 s'"
            )
            await until(lambda: count_sessions(fresh_database, overdue))
            assert await migrations.apply(database, lock=False, migrations=REQUIRED[:1])
            await other.execute("SELECT pg_advisory_unlock($1)", key)
            assert await waiting == REQUIRED[1:]

    async def test_a_wait_for_another_node_ends_when_the_network_forgets_it(
        self, fresh_database: Scratch, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(migrations, "LOCK_TIMEOUT", 0.5)
        async with (
            _session(fresh_database) as other,
            Network(fresh_database.primary_uri).run() as network,
        ):
            key = migrations.lock_key(fresh_database.name)
            await other.execute("SELECT pg_advisory_lock($1)", key)
            waiting = asyncio.create_task(migrations.apply(database_at(network.uri)))
            await until(lambda: count_sessions(fresh_database, "query LIKE '%try_advisory%'"))
            network.drop_connections()
            with pytest.raises(errors.Connection):
                await asyncio.wait_for(waiting, 15)


class TestDeferred:
    async def test_an_interrupted_build_is_repaired(self, required_database: Scratch) -> None:
        database = database_at(required_database.primary_uri)
        async with _writer(required_database):
            build = asyncio.create_task(migrations.apply_deferred(database))
            await until(lambda: _is_invalid(required_database))
            # Neither writers nor another node wait for the build.
            await required_database.execute(
                "SET lock_timeout = '5s'; UPDATE splits SET split_state = 'Published'"
            )
            assert await migrations.apply_deferred(database) is DeferredOutcome.ELSEWHERE
            build.cancel()
            with pytest.raises(asyncio.CancelledError):
                await build
        await until(lambda: has_no_sessions(required_database))
        assert await required_database.value(INDEX_IS_VALID) is False
        assert await migrations.apply_deferred(database) is DeferredOutcome.APPLIED
        assert await required_database.value(INDEX_IS_VALID) is True
        assert await migrations.apply_deferred(database) is DeferredOutcome.UP_TO_DATE

    async def test_an_index_that_somebody_builds_by_hand_is_left_alone(
        self, required_database: Scratch
    ) -> None:
        sql = f"CREATE INDEX CONCURRENTLY {INDEX} ON splits (maturity_timestamp, split_id)"
        database = database_at(required_database.primary_uri)
        async with _session(required_database) as operator:
            async with _writer(required_database):
                build = asyncio.create_task(operator.execute(sql))
                await until(lambda: _is_invalid(required_database))
                assert await migrations.apply_deferred(database) is DeferredOutcome.ELSEWHERE
            await build
        assert await migrations.apply_deferred(database) is DeferredOutcome.APPLIED

    async def test_a_failure_is_logged(
        self, fresh_database: Scratch, caplog: pytest.LogCaptureFixture
    ) -> None:
        database = database_at(fresh_database.primary_uri)
        assert await migrations.apply_deferred(database) is DeferredOutcome.FAILED
        (record,) = [each for each in caplog.records if "deferred" in each.message]
        assert 'relation "splits" does not exist' in vars(record)["error"]


@asynccontextmanager
async def _writer(scratch: Scratch) -> AsyncIterator[None]:
    """Keep a transaction open that a concurrent build has to wait for."""
    async with _session(scratch) as connection, connection.transaction():
        await connection.execute("LOCK TABLE splits IN ROW EXCLUSIVE MODE")
        yield


async def _is_invalid(scratch: Scratch) -> bool:
    return await scratch.value(INDEX_IS_VALID) is False


class TestChecking:
    async def test_a_user_with_nothing_but_select_can_check_both_servers(
        self, migrated_database: Scratch, readonly_user: Credentials
    ) -> None:
        for uri in migrated_database.uris_as(readonly_user):
            async with opened(uri, read_only=True) as database, database.acquire() as connection:
                states = await migrations.status(connection)
                assert (len(states), migrations.find_problem(states)) == (29, "")

    @pytest.mark.parametrize(
        ("change", "state", "cause"),
        [
            (
                "DELETE FROM _sqlx_migrations WHERE version = 9",
                State.MISSING,
                f"missing required migration 9: {REMEDY}",
            ),
            (
                "DELETE FROM _sqlx_migrations WHERE version IN (9, 27, 28)",
                State.MISSING,
                f"missing required migration 9, 27, 28: {REMEDY}",
            ),
            (
                "UPDATE _sqlx_migrations SET success = false WHERE version = 9",
                State.DIRTY,
                "migration 9 is dirty (",
            ),
            (
                "UPDATE _sqlx_migrations SET checksum = '\\xbeef' WHERE version = 9",
                State.MISMATCH,
                "the checksum of migration 9 (",
            ),
            (
                "DROP TABLE _sqlx_migrations",
                State.MISSING,
                f"the schema was never created: {REMEDY}",
            ),
        ],
    )
    async def test_what_is_wrong_is_named(
        self, migrated_database: Scratch, change: str, state: State, cause: str
    ) -> None:
        await migrated_database.execute(change)
        async with _session(migrated_database) as connection:
            states = await migrations.status(connection)
        assert migrations.find_problem(states).startswith(cause)
        assert [each.state for each in states if each.version == 9] == [state]

    async def test_unknown_versions_and_deferred_ones_do_not_matter(
        self, required_database: Scratch
    ) -> None:
        await required_database.execute(
            """
            INSERT INTO _sqlx_migrations VALUES
                (29, 'another deferred one', now(), true, '\\x00', 1),
                (999999, 'later', now(), true, '\\x00', 1)
            """
        )
        async with _session(required_database) as connection:
            found = await migrations.status(connection)
        states = [each.state for each in found]
        assert states == [State.APPLIED] * 28 + [State.MISMATCH, State.UNKNOWN]
        assert migrations.find_problem(found) == ""

    async def test_a_user_who_may_not_read_the_record_is_told_the_grant(
        self, migrated_database: Scratch, readonly_user: Credentials
    ) -> None:
        await migrated_database.execute(
            f'REVOKE SELECT ON _sqlx_migrations FROM "{readonly_user.user}"'
        )
        uri, _ = migrated_database.uris_as(readonly_user)
        async with opened(uri, read_only=True) as database, database.acquire() as connection:
            with pytest.raises(errors.Internal, match="run `GRANT SELECT ON ALL TABLES IN SCHEMA"):
                await migrations.status(connection)
