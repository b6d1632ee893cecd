"""The pool while the network or the database fails."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager

import asyncpg
import pytest

from proxy import errors
from proxy.config import PoolSettings
from proxy.postgres import Connection
from proxy.postgres.errors import CONNECTION_LOST
from proxy.postgres.pool import TimedConnection
from proxy.postgres.position import Position, read_position
from proxy.roles import Role
from proxy.telemetry.calls import CallRecord, current_call
from tests.postgres.monitoring import monitoring
from tests.postgres.support import SMALL, Network, has_no_sessions, opened
from tests.support.postgres import Credentials, Scratch
from tests.support.processes import PostgresPair
from tests.support.waiting import until


async def test_idle_connections_that_a_nat_dropped_cost_one_second_once(
    fresh_database: Scratch,
) -> None:
    settings = PoolSettings(min_connections=6, max_connections=6)
    async with (
        Network(fresh_database.primary_uri).run() as network,
        opened(network.uri, settings) as database,
    ):
        network.drop_connections()
        # Idle for longer than connections are trusted.
        await asyncio.sleep(1.1)
        started = time.monotonic()
        for _ in range(12):
            assert await database.fetchval("SELECT 1") == 1
        assert 0.9 < time.monotonic() - started < 3


async def test_a_server_that_fell_silent_is_not_taken_for_an_exhausted_pool(
    fresh_database: Scratch,
) -> None:
    async def read_only(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    silent = await asyncio.start_server(read_only, "127.0.0.1", 0)
    async with (
        silent,
        Network(fresh_database.primary_uri).run() as network,
        opened(network.uri, PoolSettings()) as database,
    ):
        database.settings = PoolSettings(acquire_timeout=0.3)
        network.targets = [silent.sockets[0].getsockname()]
        async with database.acquire() as connection:
            connection.terminate()
        with pytest.raises(errors.Db, match="did not answer in time"):
            await database.fetchval("SELECT 1")


async def test_a_connection_that_is_ended_as_it_is_lent_is_replaced(
    fresh_database: Scratch, monkeypatch: pytest.MonkeyPatch
) -> None:
    execute, ended = TimedConnection.execute, []

    async def execute_and_end(connection: TimedConnection, sql: str) -> str:
        status = await execute(connection, sql)
        connection.terminate()
        ended.append(connection)
        return status

    async with opened(fresh_database.primary_uri, PoolSettings(max_connections=1)) as database:
        # Idle for longer than connections are trusted.
        await asyncio.sleep(1.1)
        monkeypatch.setattr(TimedConnection, "execute", execute_and_end)
        assert await database.fetchval("SELECT 1") == 1
    assert len(ended) == 1


async def test_a_connection_that_the_server_ends_as_it_opens_is_replaced(
    fresh_database: Scratch, monkeypatch: pytest.MonkeyPatch
) -> None:
    problems = [asyncpg.InternalClientError("another operation is in progress")]

    async def read(connection: Connection) -> Position:
        if problems:
            raise problems.pop()
        return await read_position(connection)

    async with opened(fresh_database.primary_uri) as database, database.acquire():
        monkeypatch.setattr("proxy.postgres.connector.read_position", read)
        assert await database.fetchval("SELECT 1") == 1
    assert not problems


async def test_a_list_ends_when_the_database_falls_silent(
    fresh_database: Scratch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("proxy.postgres.pool.BATCH_TIMEOUT", 0.5)
    async with (
        Network(fresh_database.primary_uri).run() as network,
        opened(network.uri, PoolSettings(max_connections=1)) as database,
    ):
        batches = database.stream("SELECT generate_series(1, 9)", batch_rows=2)
        assert await anext(batches)
        network.drop_connections()
        async with asyncio.timeout(10):
            with pytest.raises(TimeoutError):
                await anext(batches)
            assert await database.fetchval("SELECT 1") == 1


@pytest.mark.parametrize("mode", ["fast", "immediate"])
async def test_calls_wait_for_a_database_that_restarts(
    module_pair: PostgresPair, mode: str
) -> None:
    server = module_pair.primary
    async with opened(server.uri(), SMALL) as database:
        assert await database.fetchval("SELECT 1") == 1
        await server.stop("fast" if mode == "fast" else "immediate")
        reads = [asyncio.create_task(database.fetchval("SELECT 1")) for _ in range(10)]
        await until(lambda: database.stats().waiting)
        await asyncio.sleep(0.3)
        await server.start()
        assert await asyncio.gather(*reads) == [1] * 10


async def test_a_database_that_stays_away_is_an_error_in_time(
    module_pair: PostgresPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("proxy.postgres.pool.MAX_WAIT", 0.5)
    server = module_pair.primary
    async with opened(server.uri(), PoolSettings()) as database:
        await server.stop()
        try:
            started = time.monotonic()
            with pytest.raises(errors.Db, match="Connect call failed") as caught:
                await database.fetchval("SELECT 1")
            assert 0.4 < time.monotonic() - started < 3
            assert database.uri.redacted in str(caught.value)
            assert module_pair.password not in str(caught.value)
        finally:
            await server.start()
        assert await database.fetchval("SELECT 1") == 1


async def test_a_server_that_has_no_connection_left_is_waited_for(fresh_database: Scratch) -> None:
    name = fresh_database.name
    await fresh_database.execute(
        f"CREATE ROLE few LOGIN PASSWORD 'few' CONNECTION LIMIT 1; GRANT CONNECT ON DATABASE {name}"
        " TO few"
    )
    uri = fresh_database.pair.primary_uri(name, user="few", password="few")
    try:
        async with opened(uri) as database, database.acquire():
            second = asyncio.create_task(database.fetchval("SELECT 2"))
            await until(lambda: database.stats().waiting)
            await fresh_database.execute("ALTER ROLE few CONNECTION LIMIT 2")
            assert await second == 2
            await until(lambda: not database.is_recovering)
            await fresh_database.execute("ALTER ROLE few CONNECTION LIMIT 1")
        async with opened(uri) as database:
            async with database.acquire():
                second = asyncio.create_task(database.fetchval("SELECT 2"))
                await until(lambda: database.is_recovering)
            # By the connection that there is.
            assert await second == 2
            await until(lambda: not database.is_recovering)
        await until(lambda: has_no_sessions(fresh_database))
    finally:
        await fresh_database.execute("DROP OWNED BY few; DROP ROLE few")


@pytest.mark.parametrize("other_host", ["", "127.0.0.1:1,"])
async def test_the_last_connection_is_kept_while_the_server_refuses_new_ones(
    migrated_database: Scratch,
    readonly_user: Credentials,
    monkeypatch: pytest.MonkeyPatch,
    other_host: str,
) -> None:
    """Although it is old, has run many statements, and answers late."""
    monkeypatch.setitem(asyncpg.create_pool.__kwdefaults__, "max_queries", 1)
    monkeypatch.setattr("proxy.postgres.pool.TEST_AFTER", 0.0)
    settings = PoolSettings(max_lifetime=0.001)
    async with (
        Network(migrated_database.uris_as(readonly_user)[0], delay=0.01).run() as network,
        opened(network.uri.replace("@", f"@{other_host}"), settings) as database,
    ):
        await migrated_database.execute(f"ALTER ROLE {readonly_user.user} PASSWORD 'another'")
        for _ in range(3):
            assert await database.fetchval("SELECT 1") == 1


async def test_a_frozen_server_does_not_hold_a_cancelled_call(module_pair: PostgresPair) -> None:
    server = module_pair.primary
    async with opened(server.uri(), SMALL) as database:

        async def work() -> None:
            async with database.transaction() as connection:
                await connection.fetchval("SELECT 1")

        await work()
        server.pause()
        try:
            task = asyncio.create_task(work())
            await until(lambda: database.stats().idle == 0)
            task.cancel()
            started = time.monotonic()
            with pytest.raises(asyncio.CancelledError):
                await task
            assert time.monotonic() - started < 4
        finally:
            server.resume()
        await work()


@contextmanager
def _call(name: str) -> Iterator[None]:
    token = current_call.set(CallRecord(name))
    try:
        yield
    finally:
        current_call.reset(token)


async def test_a_write_that_was_given_up_does_not_run_when_a_frozen_server_goes_on(
    module_pair: PostgresPair,
) -> None:
    server = module_pair.primary
    await server.execute("CREATE TABLE given_up (n int)")
    async with opened(server.uri(), SMALL) as database:
        with _call("CreateIndex"):
            await database.fetchval("SELECT 1")
            server.pause()
            try:
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(2):
                        await database.execute("INSERT INTO given_up VALUES (1)")
            finally:
                server.resume()
            await database.execute("INSERT INTO given_up VALUES (2)")
        assert await database.fetchval("SELECT array_agg(n) FROM given_up") == [2]


async def test_a_call_on_a_connection_that_fell_silent_ends_in_10_seconds(
    migrated_database: Scratch,
) -> None:
    async with (
        Network(migrated_database.primary_uri).run() as network,
        monitoring(Role.METASTORE, network.uri) as (database, _),
    ):
        await database.fetchval("SELECT 1")
        network.drop_connections()
        async with asyncio.timeout(10):
            with pytest.raises(CONNECTION_LOST):
                await database.fetchval("SELECT 1")
            assert await database.fetchval("SELECT 1") == 1


async def test_writes_that_wait_for_a_standby_leave_connections_for_reads(
    module_pair: PostgresPair,
) -> None:
    server = module_pair.primary
    await server.execute("CREATE TABLE synchronous (n int)")
    async with monitoring(Role.METASTORE, server.uri()) as (database, monitor):
        await server.execute("ALTER SYSTEM SET synchronous_standby_names = 'nobody'")
        await server.execute("SELECT pg_reload_conf()")
        await server.wait_until("SELECT current_setting('synchronous_standby_names') = 'nobody'")
        with _call("CreateIndex"):
            insert = "INSERT INTO synchronous VALUES (1)"
            writes = [asyncio.create_task(database.execute(insert)) for _ in range(20)]
        try:
            said = "synchronous_standby"
            await until(lambda: said in monitor.report.warnings, lambda: monitor.report)
            await server.wait_until(
                "SELECT count(*) >= 8 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
            )
            async with asyncio.timeout(1):
                assert await database.fetchval("SELECT 1") == 1
        finally:
            await server.execute("ALTER SYSTEM RESET synchronous_standby_names")
            await server.execute("SELECT pg_reload_conf()")
            await asyncio.gather(*writes, return_exceptions=True)
        await until(lambda: said not in monitor.report.warnings)
