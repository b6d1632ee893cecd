"""Which of several servers a pool is on: rules as data, then a promotion of a real pair."""

from __future__ import annotations

import asyncio

import asyncpg
import pytest

from proxy import errors
from proxy.postgres.connector import Server, select_server
from proxy.postgres.position import Position
from proxy.roles import Role
from tests.postgres.monitoring import monitoring
from tests.postgres.support import opened
from tests.support.processes import PostgresPair
from tests.support.waiting import until

IN_RECOVERY = "SELECT pg_is_in_recovery()"


def server(host: int, timeline: int, system: str = "1", *, standby: bool = False) -> Server:
    position = Position(
        in_recovery=standby,
        lsn=0,
        timeline=timeline,
        identity=f"{system}/5" if system else "",
        incarnation="",
        process=1,
        is_read_only=False,
        clock=0.0,
        sender_ahead=None,
    )
    return Server(host, position)


OLD, NEW = server(0, 1), server(1, 2)
STANDBY, SECOND_STANDBY = server(2, 2, standby=True), server(3, 2, standby=True)


@pytest.mark.parametrize(
    ("found", "known", "expected"),
    [
        ([OLD, NEW], None, NEW),
        ([NEW, OLD], OLD, NEW),
        ([STANDBY, OLD], None, OLD),
        # Of as high a timeline, the one in use.
        ([server(0, 2), NEW], NEW, NEW),
        ([STANDBY], NEW, "is a standby in recovery: point `metastore_uri` at the primary"),
        ([OLD], NEW, "on timeline 1, which was left behind for 2"),
        ([OLD, server(1, 9, "other")], None, "belong to different clusters"),
        ([server(1, 9, "other")], OLD, "belong to different clusters"),
        # One that does not tell its cluster.
        ([server(0, 2, "")], NEW, server(0, 2, "")),
    ],
)
def test_a_primary_is_the_one_on_the_highest_timeline(
    found: list[Server], known: Server | None, expected: Server | str
) -> None:
    if isinstance(expected, Server):
        assert select_server(found, known, needs_primary=True, only_standby=False) == expected
        return
    with pytest.raises(ConnectionRefusedError, match=expected):
        select_server(found, known, needs_primary=True, only_standby=False)


@pytest.mark.parametrize(
    ("found", "known", "expected"),
    [
        ([NEW, STANDBY, SECOND_STANDBY], None, STANDBY),
        ([NEW, STANDBY, SECOND_STANDBY], SECOND_STANDBY, SECOND_STANDBY),
        ([NEW, STANDBY], NEW, STANDBY),
        ([NEW, OLD], NEW, NEW),
    ],
)
def test_a_replica_prefers_a_standby_and_keeps_it(
    found: list[Server], known: Server | None, expected: Server
) -> None:
    assert select_server(found, known, needs_primary=False, only_standby=False) == expected


def test_a_replica_can_refuse_primaries() -> None:
    with pytest.raises(ConnectionRefusedError, match="no server of the URI is a standby"):
        select_server([NEW], None, needs_primary=False, only_standby=True)


def _uri_of_both(pair: PostgresPair) -> str:
    """Return a URI that names the standby first."""
    primary, standby = f"127.0.0.1:{pair.primary.port}", f"127.0.0.1:{pair.standby.port}"
    return pair.primary_uri().replace(primary, f"{standby},{primary}")


async def test_a_pool_follows_a_promotion_and_never_goes_back(own_pair: PostgresPair) -> None:
    uri = _uri_of_both(own_pair)
    async with (
        opened(uri, needs_primary=True) as database,
        opened(uri, read_only=True) as replica,
    ):
        assert await database.fetchval(IN_RECOVERY) is False
        assert await replica.fetchval(IN_RECOVERY) is True
        late = asyncio.create_task(database.execute("SELECT pg_sleep(60)"))
        await until(lambda: database.stats().idle == 0)
        await own_pair.promote()
        # The old primary still runs and takes writes.
        await database.check_access(ask_all=True)
        with pytest.raises((asyncpg.PostgresError, asyncpg.InterfaceError)):
            await late
        port = "SELECT current_setting('port')"
        assert await database.fetchval(port) == str(own_pair.standby.port)
        await own_pair.standby.stop()
        with pytest.raises(errors.Connection, match="on timeline 1, which was left behind for 2"):
            await database.check_access(ask_all=True)
        await own_pair.standby.start()
        assert await database.fetchval(port) == str(own_pair.standby.port)


async def test_no_connection_on_a_standby_is_lent_where_a_primary_is_needed(
    own_pair: PostgresPair,
) -> None:
    with pytest.raises(errors.Connection, match="point `metastore_uri` at the primary"):
        async with opened(own_pair.standby_uri(), needs_primary=True):
            pytest.fail("a standby was taken for a primary")
    # As soon as it is promoted, it will do.
    await own_pair.promote()
    async with opened(own_pair.standby_uri(), needs_primary=True) as database:
        assert await database.fetchval(IN_RECOVERY) is False


async def test_a_primary_that_is_silent_is_named(own_pair: PostgresPair) -> None:
    primary = own_pair.primary
    primary.pause()
    try:
        with pytest.raises(errors.Connection) as caught:
            async with opened(_uri_of_both(own_pair), needs_primary=True):
                pytest.fail("nobody takes writes")
    finally:
        primary.resume()
    text = str(caught.value)
    assert f"127.0.0.1:{primary.port}: the database did not answer in time" in text
    assert "of those that answer: the server is a standby in recovery" in text
    assert "point `metastore_uri`" not in text


async def test_a_primary_that_falls_silent_later_is_named(own_pair: PostgresPair) -> None:
    primary = own_pair.primary
    async with monitoring(Role.METASTORE, _uri_of_both(own_pair)) as (_, monitor):
        primary.pause()
        try:
            said = f"127.0.0.1:{primary.port}: the database did not answer"
            await until(lambda: said in monitor.report.problem, lambda: monitor.report, timeout=40)
        finally:
            primary.resume()
