"""Runs the fence of the guide's blue-green switch."""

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


def fence_statements() -> list[str]:
    _, section = (ROOT / "docs" / "postgresql.md").read_text("utf-8").split("### Blue-green switch")
    script = re.findall(r"```sql\n(.+?);\s+```", section, re.DOTALL)[0]
    return script.split(";")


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
    administrator = await asyncpg.connect(server.uri())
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
    owner = await asyncpg.connect(dedicated_pair.primary_uri("postgres", **login))
    *settings, terminate = fence_statements()
    for statement in settings:
        await owner.execute(statement)
    spared = [row["pid"] for row in await owner.fetch(terminate) if not row["ended"]]
    assert spared == [superuser.get_server_pid()]
    await until(writer.is_closed)
    await superuser.close()
    await owner.close()
