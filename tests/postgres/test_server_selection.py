"""Server selection: the rules, then promotions and failures of real servers."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import asyncpg
import pytest

from proxy import errors
from proxy.postgres import QueryRunner
from proxy.postgres.server_selection import DatabaseServer, NoSuitableServerError, select_server
from proxy.problems import ProblemCode
from proxy.roles import Role
from tests.postgres.support import PRIMARY_SERVER, Network, database_at, opened
from tests.replication.support import monitoring, wait_for_problem
from tests.support.processes import PostgresPair
from tests.support.waiting import until

IN_RECOVERY = "SELECT pg_is_in_recovery()"


def server(host: int, timeline: int, system: str = "1", *, standby: bool = False) -> DatabaseServer:
    identity = f"{system}/5" if system else ""
    position = replace(PRIMARY_SERVER, in_recovery=standby, timeline=timeline, identity=identity)
    return DatabaseServer(host, position)


OLD_PRIMARY = server(0, 1)
NEW_PRIMARY = server(1, 2)
STANDBY = server(2, 2, standby=True)
SECOND_STANDBY = server(3, 2, standby=True)


@pytest.mark.parametrize(
    ("reachable", "current", "expected"),
    [
        ([OLD_PRIMARY, NEW_PRIMARY], None, NEW_PRIMARY),
        ([NEW_PRIMARY, OLD_PRIMARY], OLD_PRIMARY, NEW_PRIMARY),
        ([STANDBY, OLD_PRIMARY], None, OLD_PRIMARY),
        # In a tie, the current server is kept.
        ([server(0, 2), NEW_PRIMARY], NEW_PRIMARY, NEW_PRIMARY),
        ([STANDBY], NEW_PRIMARY, "is a standby in recovery: point `metastore_uri` at the primary"),
        ([OLD_PRIMARY], NEW_PRIMARY, "on timeline 1, which was superseded by timeline 2"),
        ([OLD_PRIMARY, server(1, 9, "other")], None, "belong to different clusters"),
        ([server(1, 9, "other")], OLD_PRIMARY, "belong to different clusters"),
        # An unknown system identifier is not a mismatch.
        ([server(0, 2, "")], NEW_PRIMARY, server(0, 2, "")),
    ],
)
def test_primary_on_the_highest_timeline_is_selected(
    reachable: list[DatabaseServer], current: DatabaseServer | None, expected: DatabaseServer | str
) -> None:
    if isinstance(expected, DatabaseServer):
        assert (
            select_server(reachable, current, needs_primary=True, needs_standby=False) == expected
        )
        return
    with pytest.raises(NoSuitableServerError, match=expected):
        select_server(reachable, current, needs_primary=True, needs_standby=False)


@pytest.mark.parametrize(
    ("reachable", "current", "expected"),
    [
        ([NEW_PRIMARY, STANDBY, SECOND_STANDBY], None, STANDBY),
        ([NEW_PRIMARY, STANDBY, SECOND_STANDBY], SECOND_STANDBY, SECOND_STANDBY),
        ([NEW_PRIMARY, STANDBY], NEW_PRIMARY, STANDBY),
        ([NEW_PRIMARY, OLD_PRIMARY], NEW_PRIMARY, NEW_PRIMARY),
    ],
)
def test_replica_prefers_a_standby_and_keeps_it(
    reachable: list[DatabaseServer], current: DatabaseServer | None, expected: DatabaseServer
) -> None:
    assert select_server(reachable, current, needs_primary=False, needs_standby=False) == expected


def test_replica_can_require_a_standby() -> None:
    with pytest.raises(NoSuitableServerError, match="no host in the URI is a standby"):
        select_server([NEW_PRIMARY], None, needs_primary=False, needs_standby=True)


def multi_host_uri(pair: PostgresPair) -> str:
    """Return a URI that lists the standby before the primary."""
    primary = f"127.0.0.1:{pair.primary.port}"
    standby = f"127.0.0.1:{pair.standby.port}"
    return pair.primary_uri().replace(primary, f"{standby},{primary}")


async def test_pool_follows_a_promotion_and_never_reverts(dedicated_pair: PostgresPair) -> None:
    uri = multi_host_uri(dedicated_pair)
    async with (
        opened(uri, needs_primary=True) as database,
        opened(uri, read_only=True) as replica,
    ):
        assert await QueryRunner(database).fetchval(IN_RECOVERY) is False
        assert await QueryRunner(replica).fetchval(IN_RECOVERY) is True
        in_flight = asyncio.create_task(QueryRunner(database).execute("SELECT pg_sleep(60)"))
        await until(lambda: database.stats().idle == 0)
        await dedicated_pair.promote()
        # The old primary is still running and writable.
        await database.connector.check_login(reselect=True)
        with pytest.raises((asyncpg.PostgresError, asyncpg.InterfaceError)):
            await in_flight
        port = "SELECT current_setting('port')"
        assert await QueryRunner(database).fetchval(port) == str(dedicated_pair.standby.port)
        await dedicated_pair.standby.stop()
        with pytest.raises(
            errors.Connection, match="on timeline 1, which was superseded by timeline 2"
        ):
            await database.connector.check_login(reselect=True)
        await dedicated_pair.standby.start()
        assert await QueryRunner(database).fetchval(port) == str(dedicated_pair.standby.port)


async def test_primary_node_rejects_a_standby_until_it_is_promoted(
    dedicated_pair: PostgresPair,
) -> None:
    with pytest.raises(errors.Connection, match="point `metastore_uri` at the primary"):
        async with opened(dedicated_pair.standby_uri(), needs_primary=True):
            pytest.fail("connected to a standby")
    await dedicated_pair.promote()
    async with opened(dedicated_pair.standby_uri(), needs_primary=True) as database:
        assert await QueryRunner(database).fetchval(IN_RECOVERY) is False


async def test_connect_error_names_the_unresponsive_primary(dedicated_pair: PostgresPair) -> None:
    primary = dedicated_pair.primary
    primary.pause()
    try:
        with pytest.raises(errors.Connection) as caught:
            async with opened(multi_host_uri(dedicated_pair), needs_primary=True):
                pytest.fail("connected without a writable server")
    finally:
        primary.resume()
    text = str(caught.value)
    assert f"127.0.0.1:{primary.port}: the database did not respond in time" in text
    assert "among the reachable hosts, the server is a standby in recovery" in text
    assert "point `metastore_uri`" not in text


async def test_monitor_names_a_primary_that_stops_responding(dedicated_pair: PostgresPair) -> None:
    primary = dedicated_pair.primary
    async with monitoring(Role.METASTORE, multi_host_uri(dedicated_pair)) as (_, monitor):
        primary.pause()
        try:
            expected = f"127.0.0.1:{primary.port}: the database did not respond"
            await wait_for_problem(monitor, ProblemCode.DATABASE_UNREACHABLE, expected, timeout=40)
        finally:
            primary.resume()


async def test_promotion_closes_a_connection_whose_settings_are_being_verified(
    dedicated_pair: PostgresPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Network(dedicated_pair.primary_uri(), rewrites_pid=True).run() as network:
        _, proxy_port = Network.target(network.uri)
        uri = multi_host_uri(dedicated_pair)
        uri = uri.replace(f":{dedicated_pair.primary.port}/", f":{proxy_port}/")
        connector = database_at(uri, needs_primary=True).connector

        async def fail_over(_connection: object) -> None:
            await dedicated_pair.promote()
            await connector.connect(reselect=True)

        monkeypatch.setattr(connector, "_verify_settings", fail_over)
        await connector.connect()
        connections = connector.open_connections
        for connection in connections:
            connection.terminate()
        assert [connected.info.timeline for connected in connections.values()] == [2]
