"""Tests for `metastore-proxy migrate`."""

from __future__ import annotations

import asyncio
import json
import logging
import re

import pytest

from proxy.cli import migrate
from proxy.errors import Internal
from proxy.node.lifecycle import Node
from proxy.postgres import migrations
from proxy.postgres.schema import known_migrations
from proxy.roles import Role
from tests.cli.conftest import Run
from tests.postgres.support import database_at
from tests.support.local import local_config
from tests.support.postgres import ScratchDatabase
from tests.support.processes import PostgresPair
from tests.support.waiting import until


async def test_migrate_creates_the_schema_and_is_idempotent(
    fresh_database: ScratchDatabase, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QW_METASTORE_URI", fresh_database.primary_uri)
    status, out, err = await run("migrate", "--check")
    assert status == 1
    location = f"database `{fresh_database.name}`, schema `public`"
    assert "`metastore-proxy migrate`" in err
    assert location in err
    assert "   1  missing   required  " in out
    status, out, err = await run("migrate")
    assert f"creating a new, empty metastore in {location}" in err
    assert err.count("applying migration") >= 28
    assert "\x1b" not in err, "redirected progress output must be plain text"
    assert (status, out) == (0, "required migrations: 28 applied\ndeferred migrations: applied\n")
    _, out, _ = await run("migrate")
    assert out == "required migrations: 0 applied\ndeferred migrations: up_to_date\n"
    status, out, _ = await run("migrate", "--check")
    assert status == 0
    assert "missing" not in out

    await fresh_database.value(
        "INSERT INTO _sqlx_migrations VALUES (99, 'newer', now(), true, '\\x00', 1)"
    )
    status, _, err = await run("migrate", "--check")
    assert status == 0
    assert "unknown migration 99 (newer)" in err

    await fresh_database.value("DROP INDEX metastore_proxy_splits_update_timestamp_idx")
    status, out, err = await run("migrate", "--check")
    assert status == 1
    assert "missing   index     CREATE INDEX CONCURRENTLY" in out
    assert f"is missing in {location}: run" in err


@pytest.mark.parametrize(
    ("log_format", "record"),
    [("json", r'\{"timestamp": .*\}'), ("console", r"\S+ INFO  proxy\.\S+: .*")],
)
async def test_redirected_output_reports_each_step_once_as_a_log_record(
    fresh_database: ScratchDatabase,
    run: Run,
    monkeypatch: pytest.MonkeyPatch,
    log_format: str,
    record: str,
) -> None:
    monkeypatch.setenv("QW_METASTORE_URI", fresh_database.primary_uri)
    monkeypatch.setenv("QW_LOG_FORMAT", log_format)
    monkeypatch.setattr(migrate, "_PROGRESS_INTERVAL_SECONDS", 600.0)
    status, _, err = await run("migrate")
    assert status == 0
    assert [line for line in err.splitlines() if not re.fullmatch(record, line)] == []
    assert err.count("metastore_proxy_splits_update_timestamp_idx") == 1


async def test_redirected_output_shows_the_progress_of_a_long_build(
    migrated_database: ScratchDatabase,
    run: Run,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    database = migrated_database
    index = "metastore_proxy_splits_update_timestamp_idx"
    waiting = f"index {index}: waiting for writers before build"
    steps: list[str] = []

    def note_step(record: logging.LogRecord) -> bool:
        steps.append(vars(record)["step"])
        return True

    monkeypatch.setenv("QW_METASTORE_URI", database.primary_uri)
    monkeypatch.setenv("QW_LOG_FORMAT", "json")
    monkeypatch.setattr(migrate, "_PROGRESS_INTERVAL_SECONDS", 0.0)
    monkeypatch.setattr(migrate.log, "filters", [note_step])
    await database.execute(f"DROP INDEX {index}")
    async with database.pair.primary.connection(database.name) as writer:
        # A concurrent build waits for the transactions that may write to its table.
        async with writer.transaction():
            await writer.execute("LOCK splits IN ROW EXCLUSIVE MODE")
            command = asyncio.ensure_future(run("migrate"))
            await until(lambda: waiting in steps)
        status, _, err = await command
    assert status == 0
    logged_steps = [json.loads(line).get("step") for line in err.splitlines()]
    assert waiting in logged_steps


async def test_second_metastore_in_a_database_requires_a_search_path(
    migrated_database: ScratchDatabase, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    await migrated_database.execute("ALTER SCHEMA public RENAME TO app; CREATE SCHEMA public")
    monkeypatch.setenv("QW_METASTORE_URI", migrated_database.primary_uri)
    for options in (["--check"], []):
        status, _, err = await run("migrate", *options)
        assert status == 1
        assert "schema `public`, but in schema `app`" in err
        assert "`RECONNECT`" in err
        assert "metastore-proxy migrate" not in err
    assert await migrated_database.value("SELECT to_regclass('public._sqlx_migrations')") is None

    uri = f"{migrated_database.primary_uri}?options=-csearch_path%3Dpublic"
    monkeypatch.setenv("QW_METASTORE_URI", uri)
    status, _, err = await run("migrate")
    assert status == 0
    assert "creating a new, empty metastore" in err


@pytest.mark.parametrize("version", [16, 17, 27], ids=["0.8", "early edge", "late edge"])
async def test_schema_from_before_quickwit_0_9_requires_the_upgrade_flag(
    fresh_database: ScratchDatabase, run: Run, monkeypatch: pytest.MonkeyPatch, version: int
) -> None:
    monkeypatch.setenv("QW_METASTORE_URI", fresh_database.primary_uri)
    database = database_at(fresh_database.primary_uri)
    old_migrations = [
        migration for migration in known_migrations(deferred=False) if migration.version <= version
    ]
    await migrations.apply(database, migrations=old_migrations)
    for command in (["migrate"], ["migrate", "--check"]):
        status, _, err = await run(*command)
        assert status == 1
        assert "back up the database, then run `metastore-proxy migrate --upgrade-from-0.8`" in err
        assert "`edge` build" in err
        assert "let its metastore finish" in err
    node = Node(local_config("metastore-1", Role.METASTORE, fresh_database))
    try:
        with pytest.raises(Internal, match="schema `public` belongs to Quickwit"):
            await node.run()
    finally:
        await node.close()
    assert await fresh_database.value("SELECT max(version) FROM _sqlx_migrations") == version
    status, out, _ = await run("migrate", "--upgrade-from-0.8")
    assert (status, out.splitlines()[0]) == (0, f"required migrations: {28 - version} applied")


async def test_unreachable_database_is_a_one_line_error(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    uri = "postgresql://quickwit:hunter2@127.0.0.1:1/metastore"
    monkeypatch.setenv("QW_METASTORE_URI", uri)
    status, _, err = await run("migrate", "--check")
    assert status == 1
    assert err.endswith("; check that the database is running and that its URI is correct\n")
    assert err.count("\n") == 1
    assert "hunter2" not in err


async def test_inaccessible_home_is_ignored(
    fresh_database: ScratchDatabase, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Unlike a missing permission, a name that is too long also stops root.
    monkeypatch.setenv("HOME", "/" + "x" * 300)
    monkeypatch.setenv("QW_METASTORE_URI", fresh_database.primary_uri)
    status, _, err = await run("migrate")
    assert status == 0, err


async def test_primary_that_does_not_belong_to_the_listed_standby_is_left_alone(
    pg: PostgresPair, dedicated_pair: PostgresPair, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = dedicated_pair.primary
    await other.execute(f"ALTER ROLE postgres PASSWORD '{pg.password}'")
    dedicated_pair.password = pg.password
    uri = other.uri().replace("@", f"@127.0.0.1:{pg.standby.port},")
    monkeypatch.setenv("QW_METASTORE_URI", uri)
    status, _, err = await run("migrate")
    assert await other.value("SELECT to_regclass('_sqlx_migrations')") is None
    assert status != 0
    assert "`metastore_uri` belong to different PostgreSQL clusters" in err
