"""`metastore-proxy migrate` on a real database."""

from __future__ import annotations

import pytest

from proxy.errors import Internal
from proxy.node.lifecycle import Node
from proxy.postgres import migrations
from proxy.postgres.migrations import LAST_OF_0_8, known_migrations
from proxy.roles import Role
from tests.cli.conftest import Run
from tests.postgres.support import database_at
from tests.support.local import local_config
from tests.support.postgres import Scratch


async def test_it_creates_the_schema_and_then_has_nothing_to_do(
    fresh_database: Scratch, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QW_METASTORE_URI", fresh_database.primary_uri)
    status, out, err = await run("migrate", "--check")
    assert (status, err) == (1, "the schema is not complete: run `metastore-proxy migrate`\n")
    assert "   1  missing   required  " in out
    status, out, _ = await run("migrate")
    assert (status, out) == (0, "required migrations: 28 applied\ndeferred migrations: applied\n")
    _, out, _ = await run("migrate")
    assert out == "required migrations: 0 applied\ndeferred migrations: up_to_date\n"
    status, out, _ = await run("migrate", "--check")
    assert (status, "missing" in out) == (0, False)


async def test_a_schema_of_quickwit_0_8_is_completed_only_on_demand(
    fresh_database: Scratch, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QW_METASTORE_URI", fresh_database.primary_uri)
    database = database_at(fresh_database.primary_uri)
    of_0_8 = [one for one in known_migrations(deferred=False) if one.version <= LAST_OF_0_8]
    await migrations.apply(database, migrations=of_0_8)
    status, _, err = await run("migrate")
    assert status == 1
    assert "back up the database, then run `metastore-proxy migrate --upgrade-from-0.8`" in err
    node = Node(local_config("metastore-1", Role.METASTORE, fresh_database))
    try:
        with pytest.raises(Internal, match="schema is that of Quickwit"):
            await node.run()
    finally:
        await node.close()
    assert await fresh_database.value("SELECT max(version) FROM _sqlx_migrations") == LAST_OF_0_8
    status, out, _ = await run("migrate", "--upgrade-from-0.8")
    assert (status, out.splitlines()[0]) == (0, "required migrations: 12 applied")


async def test_a_database_that_is_away_is_told_in_one_line(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    uri = "postgresql://quickwit:hunter2@127.0.0.1:1/metastore"
    monkeypatch.setenv("QW_METASTORE_URI", uri)
    status, _, err = await run("migrate", "--check")
    assert status == 1
    assert err.endswith("; see that the database runs and that its URI is right\n")
    assert err.count("\n") == 1
    assert "hunter2" not in err
