"""Runs the fence of the guide's blue-green switch, and the way back."""

from __future__ import annotations

import asyncio
import re

import asyncpg
import pytest

from tests.docs.pages import ROOT
from tests.postgres.support import synchronous_standbys, wait_for_waiting_commits
from tests.support.processes import PostgresPair
from tests.support.waiting import until

WRITE = "INSERT INTO writes DEFAULT VALUES"


def guide_from(heading: str, database: str = "quickwit") -> str:
    _, text = (ROOT / "docs" / "postgresql.md").read_text("utf-8").split(f"### {heading}\n")
    return re.sub(r"\bquickwit\b", database, text)


def first_statements(text: str) -> list[str]:
    return re.findall(r"```sql\n(.+?);\s+```", text, re.DOTALL)[0].split(";")


def fence_statements(database: str = "quickwit") -> list[str]:
    return first_statements(guide_from("Blue-green switch", database))


def database_to_connect_to(server: str) -> str:
    guide = guide_from("Blue-green switch")
    return re.findall(rf"to the {server} server's `(\w+)` database", guide)[0]


async def run_in_new_session(uri: str, *statements: str) -> None:
    connection = await asyncpg.connect(uri)
    try:
        for statement in statements:
            await connection.execute(statement)
    finally:
        await connection.close()


async def test_fence_stops_open_sessions_but_spares_a_waiting_commit(
    dedicated_pair: PostgresPair,
) -> None:
    server = dedicated_pair.primary
    await server.execute("CREATE ROLE quickwit_rw LOGIN PASSWORD 'secret'")
    await server.execute("CREATE DATABASE quickwit OWNER quickwit_rw")
    uri = dedicated_pair.primary_uri("quickwit", user="quickwit_rw", password="secret")
    idle = await asyncpg.connect(uri)
    waiting = await asyncpg.connect(uri)
    await idle.execute("CREATE TABLE writes ()")
    administrator = await asyncpg.connect(server.uri(database_to_connect_to("old")))
    *settings, terminate = fence_statements()
    for statement in settings:
        await administrator.execute(statement)
    # The setting alone stops nothing.
    await idle.execute(WRITE)

    async with synchronous_standbys(server, "absent"):
        commit = asyncio.create_task(waiting.execute(WRITE))
        await wait_for_waiting_commits(server)
        spared = [row["pid"] for row in await administrator.fetch(terminate) if not row["ended"]]
        assert spared == [waiting.get_server_pid()]
        # A user that cannot see what a session waits for must not end it either.
        await administrator.execute("SET ROLE pg_signal_backend")
        assert not any(row["ended"] for row in await administrator.fetch(terminate))
        await administrator.execute("RESET ROLE")
    await commit
    await administrator.execute(terminate)
    await until(lambda: idle.is_closed() and waiting.is_closed())

    reconnected = await asyncpg.connect(uri)
    with pytest.raises(asyncpg.ReadOnlySQLTransactionError):
        await reconnected.execute(WRITE)
    await reconnected.close()
    await administrator.close()


async def test_superusers_session_does_not_abort_the_fence(dedicated_pair: PostgresPair) -> None:
    server = dedicated_pair.primary
    await server.execute(
        "CREATE ROLE quickwit LOGIN PASSWORD 'secret' IN ROLE pg_monitor, pg_signal_backend"
    )
    await server.execute("CREATE DATABASE quickwit OWNER quickwit")
    login = {"user": "quickwit", "password": "secret"}
    superuser = await asyncpg.connect(server.uri("quickwit"))
    writer = await asyncpg.connect(dedicated_pair.primary_uri("quickwit", **login))
    owner = await asyncpg.connect(
        dedicated_pair.primary_uri(database_to_connect_to("old"), **login)
    )
    *settings, terminate = fence_statements()
    for statement in settings:
        await owner.execute(statement)
    spared = [row["pid"] for row in await owner.fetch(terminate) if not row["ended"]]
    assert spared == [superuser.get_server_pid()]
    await until(writer.is_closed)
    await superuser.close()
    await owner.close()


@pytest.mark.parametrize("database", ["quickwit", "postgres"])
async def test_fence_and_the_way_back(dedicated_pair: PostgresPair, database: str) -> None:
    server = dedicated_pair.primary
    await server.execute("CREATE DATABASE quickwit")
    uri = server.uri(database)
    administrator = server.uri(database_to_connect_to("old"))
    writer = await asyncpg.connect(uri)
    await writer.execute("CREATE TABLE writes ()")
    *settings, terminate = fence_statements(database)
    await run_in_new_session(administrator, *settings, terminate, terminate)
    await until(writer.is_closed)

    writer = await asyncpg.connect(uri)
    await run_in_new_session(
        administrator, *first_statements(guide_from("Abandon a switch", database))
    )
    # The reset alone does not reach a session that was opened behind the fence.
    with pytest.raises(asyncpg.ReadOnlySQLTransactionError):
        await writer.execute(WRITE)
    await run_in_new_session(administrator, terminate, terminate)
    await until(writer.is_closed)
    await run_in_new_session(uri, WRITE)


async def test_promoted_copy_of_a_database_named_postgres_accepts_writes(
    dedicated_pair: PostgresPair,
) -> None:
    old = dedicated_pair.primary
    (new,) = dedicated_pair.standbys
    await old.execute("CREATE TABLE writes ()")
    await run_in_new_session(old.uri(database_to_connect_to("old")), *fence_statements("postgres"))
    await dedicated_pair.wait_caught_up()
    await new.value("SELECT pg_promote()")
    with pytest.raises(asyncpg.ReadOnlySQLTransactionError):
        await new.execute(WRITE)
    (reset,) = re.findall(
        r"run `(ALTER DATABASE .+?)`", guide_from("Blue-green switch", "postgres")
    )
    await run_in_new_session(new.uri(database_to_connect_to("new")), reset)
    await new.execute(WRITE)
