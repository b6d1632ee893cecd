"""A replica node leaves a primary database once its URI leads to a standby again."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress

import asyncpg
import pytest
from msgspec.structs import replace

from proxy import errors
from proxy.cli.demo.processes import HOST, free_port
from proxy.config import PoolSettings
from proxy.node.lifecycle import Node
from proxy.postgres import Database, QueryRunner, connector
from proxy.problems import ProblemCode
from proxy.roles import Role
from tests.postgres.support import Network, count_sessions, join_hosts, opened, paused_replay
from tests.replication.support import (
    WRITER,
    monitoring,
)
from tests.support.local import local_config, running, with_uri
from tests.support.optional import present
from tests.support.postgres import ScratchDatabase, create_schema
from tests.support.processes import PostgresPair, PostgresServer
from tests.support.waiting import until

NEVER_SECONDS = 3600.0
SESSIONS = """
    SELECT coalesce(array_agg(application_name ORDER BY application_name), '{}')
    FROM pg_stat_activity
    WHERE datname = $1 AND application_name LIKE 'metastore-proxy%' AND usename = $2
"""
READER = "reader"


@pytest.fixture
def no_periodic_logins(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the test decide when a login happens."""
    for name in ("FOLLOW", "COMPARISON", "SETTLED_COMPARISON"):
        monkeypatch.setattr(connector, f"{name}_INTERVAL_SECONDS", NEVER_SECONDS)


async def wait_until_on_standbys(database: Database) -> None:
    """Wait until the pool and the monitor have reconnected, and only to standbys."""

    def has_moved() -> bool:
        servers = database.connector.open_connections.values()
        return len(servers) >= 2 and all(server.info.in_recovery for server in servers)

    await until(has_moved, lambda: database.connector.open_connections)


@asynccontextmanager
async def reads_in_progress(database: Database) -> AsyncIterator[None]:
    """Start a stream before the block, and check afterward that it still completes."""
    stream = QueryRunner(database).stream("SELECT generate_series(1, 30)", batch_rows=10)
    async with aclosing(stream):
        rows = await anext(stream)
        yield
        rows += [row async for batch in stream for row in batch]
    assert [number for (number,) in rows] == list(range(1, 31))


async def sessions(server: PostgresServer) -> list[str]:
    return await server.value(SESSIONS, "postgres", READER)


def problems(node: Node) -> set[ProblemCode]:
    return {problem.code for problem in node.state.problems}


@pytest.mark.parametrize("has_heartbeat", [False, True], ids=["estimate", "heartbeat"])
@pytest.mark.parametrize("lists_primary", [False, True], ids=["one host", "two hosts"])
async def test_node_follows_the_standbys_address_after_its_standby_is_promoted(
    dedicated_pair: PostgresPair,
    monkeypatch: pytest.MonkeyPatch,
    *,
    has_heartbeat: bool,
    lists_primary: bool,
) -> None:
    """As under Patroni, the sessions survive the promotion."""
    monkeypatch.setattr(connector, "FOLLOW_INTERVAL_SECONDS", 0.5)
    monkeypatch.setattr(connector, "COMPARISON_INTERVAL_SECONDS", 0.5)
    pair = dedicated_pair
    await create_schema(pair.primary_uri())
    await pair.primary.execute(f"CREATE USER {READER} PASSWORD 'secret' IN ROLE pg_read_all_data")
    promoted = pair.standby
    other = await pair.add_cascading_standby()
    async with (
        Network(promoted.uri(user=READER, password="secret")).run() as standbys,
        Network(pair.primary_uri()).run() as leader,
        monitoring(
            Role.METASTORE, leader.uri, heartbeat_interval=0.2 if has_heartbeat else None
        ) as (_, writer),
    ):
        uri = join_hosts(standbys.uri, leader.uri) if lists_primary else standbys.uri
        config = local_config("replica", Role.READ_REPLICA, gossip=False)
        config = replace(with_uri(config, uri), cluster_id=WRITER.cluster_id)
        async with running(config) as node:
            (upstream,) = node.components.upstreams
            await until(lambda: not problems(node), lambda: node.state.problems)
            async with reads_in_progress(upstream.database):
                await pair.primary.stop()
                await pair.promote()
                leader.targets = [Network.target(promoted.uri())]
                await until(lambda: writer.report.timeline == 2)
                await until(lambda: ProblemCode.STANDBY_PROMOTED in problems(node))

                standbys.targets = [Network.target(other.uri())]
                await until(lambda: ProblemCode.STANDBY_PROMOTED not in problems(node))

            async def has_left() -> bool:
                return not await sessions(promoted) and not problems(node)

            await until(has_left, lambda: node.state.problems)
            assert "metastore-proxy-cache" in await sessions(other)


@pytest.mark.usefixtures("no_periodic_logins")
async def test_move_to_the_primarys_address_of_a_promoted_standby_fails_no_read(
    dedicated_pair: PostgresPair,
) -> None:
    """Until the former primary has rejoined, the standbys' address leads nowhere."""
    pair = dedicated_pair
    await create_schema(pair.primary_uri())
    async with (
        Network(pair.standby_uri()).run() as standbys,
        Network(pair.primary_uri()).run() as leader,
        opened(join_hosts(standbys.uri, leader.uri), PoolSettings(), read_only=True) as database,
        AsyncExitStack() as reads,
    ):

        async def has_chosen_standby() -> bool:
            await database.connector.check_login(reselect=True)
            return database.connector.selector.is_on_standby

        # A standby that has just started may not know its lag yet.
        await until(has_chosen_standby)
        await reads.enter_async_context(reads_in_progress(database))
        await pair.primary.stop()
        await pair.promote()
        # This read logs in after the promotion, but before the addresses have changed.
        await reads.enter_async_context(reads_in_progress(database))
        leader.targets = standbys.targets
        standbys.targets = [(HOST, free_port())]
        await database.connector.check_login()
        assert await QueryRunner(database).fetchval("SHOW port") == str(pair.standby.port)


@pytest.mark.usefixtures("no_periodic_logins")
async def test_move_between_two_addresses_of_a_primary_ends_the_reads(
    migrated_database: ScratchDatabase,
) -> None:
    """Without a promotion, the move means that the first address has failed. It may be frozen."""
    primary_uri = migrated_database.primary_uri
    async with (
        Network(primary_uri).run() as first,
        opened(join_hosts(first.uri, primary_uri), read_only=True) as database,
    ):
        read = asyncio.create_task(QueryRunner(database).execute("SELECT pg_sleep(60)"))
        await until(lambda: count_sessions(migrated_database, "wait_event = 'PgSleep'"))
        first.drop_connections()
        first.targets = [(HOST, free_port())]
        await database.connector.check_login()
        with pytest.raises((asyncpg.PostgresConnectionError, asyncpg.InterfaceError)):
            await asyncio.wait_for(read, 10)


@pytest.mark.usefixtures("no_periodic_logins")
@pytest.mark.parametrize("lists_primary", [False, True], ids=["same address", "another host"])
async def test_return_to_a_standby_that_was_down_fails_no_read(
    migrated_database: ScratchDatabase, *, lists_primary: bool
) -> None:
    """Some addresses, such as Aurora's reader endpoint, lead to the primary in the meantime."""
    async with Network(migrated_database.primary_uri).run() as address:
        uri = address.uri
        if lists_primary:
            uri = join_hosts(uri, migrated_database.primary_uri)
            address.rewrite_request = lambda _data: b""
        async with monitoring(Role.READ_REPLICA, uri) as (database, monitor):
            async with reads_in_progress(database):
                address.targets = [Network.target(migrated_database.standby_uri)]
                address.rewrite_request = bytes
                await database.connector.check_login(reselect=True)
                await until(lambda: monitor.report.is_standby)
                assert await QueryRunner(database).fetchval("SELECT pg_is_in_recovery()")
            await wait_until_on_standbys(database)


@pytest.mark.usefixtures("no_periodic_logins")
@pytest.mark.parametrize("standby_count", [1, 2])
async def test_address_that_alternates_with_the_primary_stops_causing_logins(
    migrated_database: ScratchDatabase, standby_count: int
) -> None:
    uris = [migrated_database.primary_uri, *standby_count * [migrated_database.standby_uri]]
    async with (
        Network(uris[0]).run() as address,
        monitoring(Role.READ_REPLICA, f"{address.uri}?sslmode=disable") as (database, _),
    ):
        address.targets = [Network.target(uri) for uri in uris]
        for _ in uris:
            await database.connector.check_login()
        await wait_until_on_standbys(database)
        connections = set(database.connector.open_connections)
        for _ in range(10):
            await database.connector.check_login()
            await QueryRunner(database).fetchval("SELECT 1")
        assert set(database.connector.open_connections) == connections


@pytest.mark.usefixtures("no_periodic_logins")
async def test_node_stays_on_the_primary_while_the_standby_is_behind(
    migrated_database: ScratchDatabase,
) -> None:
    async with (
        monitoring(Role.METASTORE, migrated_database.primary_uri),
        Network(migrated_database.primary_uri).run() as address,
        monitoring(Role.READ_REPLICA, address.uri) as (database, monitor),
    ):
        await until(lambda: monitor.report.heartbeat_at)
        connections = set(database.connector.open_connections)
        async with paused_replay(migrated_database.pair):
            paused_at = time.monotonic()
            await until(lambda: present(monitor.report.heartbeat_at) > paused_at + 3)
            address.targets = [Network.target(migrated_database.standby_uri)]
            await database.connector.check_login()
            assert not any(connection.has_expired for connection in connections)
        await migrated_database.pair.wait_caught_up()
        await database.connector.check_login()
        await wait_until_on_standbys(database)


@pytest.mark.usefixtures("no_periodic_logins")
async def test_node_does_not_leave_a_promoted_standby_for_the_old_timeline(
    dedicated_pair: PostgresPair,
) -> None:
    """The former primary is not fenced, and still gets a heartbeat, so its standby looks fresh."""
    pair = dedicated_pair
    await create_schema(pair.primary_uri())
    left_behind = await pair.add_standby()
    async with (
        monitoring(Role.METASTORE, pair.primary_uri()),
        Network(pair.standby_uri()).run() as address,
        monitoring(Role.READ_REPLICA, address.uri) as (database, monitor),
    ):
        await until(lambda: monitor.report.heartbeat_at)
        await left_behind.wait_until("SELECT count(*) > 0 FROM kv")
        await pair.promote()
        await until(lambda: monitor.report.timeline == 2)
        address.targets = [Network.target(left_behind.uri())]
        with pytest.raises(errors.Connection, match="superseded by timeline 2"):
            await database.connector.check_login()
        assert await QueryRunner(database).fetchval("SHOW port") == str(pair.standby.port)


@pytest.mark.usefixtures("no_periodic_logins")
async def test_failover_ends_the_reads_on_the_former_primary(dedicated_pair: PostgresPair) -> None:
    """That server may be frozen, so they could wait forever instead of being retried."""
    pair = dedicated_pair
    async with (
        Network(pair.primary_uri()).run() as address,
        opened(address.uri, read_only=True) as database,
    ):
        read = asyncio.create_task(QueryRunner(database).execute("SELECT pg_sleep(60)"))
        await pair.primary.wait_until(
            "SELECT count(*) > 0 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
        )
        await pair.promote()
        address.targets = [Network.target(pair.standby_uri())]
        await database.connector.check_login()
        with pytest.raises((asyncpg.PostgresConnectionError, asyncpg.InterfaceError)):
            await asyncio.wait_for(read, 10)


@pytest.mark.usefixtures("no_periodic_logins")
async def test_primary_is_accepted_again_if_the_standby_fails_right_after_the_return(
    migrated_database: ScratchDatabase,
) -> None:
    async with (
        Network(migrated_database.primary_uri).run() as address,
        monitoring(Role.READ_REPLICA, f"{address.uri}?sslmode=disable") as (database, _),
    ):
        address.targets = [Network.target(migrated_database.standby_uri)]
        await database.connector.check_login()
        await wait_until_on_standbys(database)
        address.targets = [Network.target(migrated_database.primary_uri), (HOST, free_port())]
        successes = 0
        for _ in range(10):
            with suppress(errors.Connection):
                await database.connector.check_login()
                successes += 1
        assert successes >= 4
