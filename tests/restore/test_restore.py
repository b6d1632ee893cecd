"""`metastore-proxy restore`: its plan, and what it does about work that the file lacks."""

from __future__ import annotations

import asyncio
import gzip
import json
import re
import shutil
import sqlite3
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from proxy.cache.file import list_saved_files
from proxy.postgres import QueryRunner
from proxy.postgres.heartbeat import HEARTBEAT_KEY
from proxy.postgres.lag import LagMeter
from proxy.proto.quickwit.common_pb2 import IndexUid
from proxy.redaction import REDACTED
from tests.cache.support import MetastoreWriter, response, root_page_offset, until_listed
from tests.cache.sync.test_backup_poller import INSERT_SHARDS
from tests.restore.conftest import Scenario, select
from tests.support.documents import compact, delta, index_config, offset, source_config, uid_text
from tests.support.postgres import ScratchDatabase, select_only_user
from tests.support.requests import template
from tests.support.waiting import until

pytestmark = pytest.mark.slow


PUBLISHED = "Published"
MARKED = "MarkedForDeletion"
SHARDS = "SELECT shard_id, publish_position_inclusive FROM shards ORDER BY 1"


async def create_index(metastore: MetastoreWriter, index_id: str = "logs") -> IndexUid:
    """Create an index with a Kafka source, an ingest source and one shard."""
    uid = await metastore.create_index(index_id)
    for source in (source_config("kafka"), source_config("ingest", "ingest")):
        await metastore.write("AddSource", index_uid=uid, source_config_json=compact(source))
    await metastore.execute(INSERT_SHARDS, uid_text(uid), 1)
    return uid


async def advance(
    metastore: MetastoreWriter, uid: IndexUid, source_id: str, **positions: int
) -> None:
    """Advance partitions of the Kafka source, or the ingest source's shard, without any split."""
    stored = (await metadata(metastore, uid.index_id))["checkpoint"].get(source_id, {})
    ranges = {}
    for partition, position in positions.items():
        end = offset(position)
        ranges["1" if source_id == "ingest" else partition] = (stored.get(partition, end), end)
    await metastore.write(
        "PublishSplits",
        index_uid=uid,
        index_checkpoint_delta_json_opt=delta(source_id, ranges),
        publish_token_opt="token" if source_id == "ingest" else None,
    )


async def metadata(metastore: MetastoreWriter, index_id: str = "logs") -> dict:
    return await response(metastore.primary, "IndexMetadata", index_id=index_id)


@pytest.fixture
async def uid(scenario: Scenario) -> IndexUid:
    """An index whose splits were merged after the target's backup was taken."""
    original = scenario.original
    uid = await create_index(original)
    await original.publish(uid, "a", "b", "kept")
    await original.stage(uid, "merged", num_docs=20)
    await scenario.load_old_dump()
    await original.publish(uid, "merged", replaced=["a", "b"], num_docs=20)
    await original.publish(uid, "new", num_docs=5)
    await advance(original, uid, "kafka", first=20, second=20)
    await advance(original, uid, "ingest", shard=20)
    await scenario.save()
    return uid


RESTORED = {"kept": PUBLISHED, "merged": PUBLISHED, "new": PUBLISHED}


async def test_plan_changes_nothing_and_restore_follows_it(
    scenario: Scenario, uid: IndexUid
) -> None:
    await scenario.target.create_index("other")
    await scenario.target.execute("INSERT INTO kv VALUES ($1, 'beat')", HEARTBEAT_KEY)
    before = await scenario.contents()
    _, out, err = await scenario.restore()
    assert re.search(r"^File: .*backup.sqlite, last synced [\d.]+ s ago", out, re.MULTILINE)
    assert re.search(rf"^Target: .*{scenario.target_database.name}$", out, re.MULTILINE)
    assert re.search(r"^logs +2 +25 +2 +20$", out, re.MULTILINE)
    assert "index `other` is only in the target" in out
    assert "checking splits (3 of 3)" in err
    assert "audit" not in err
    assert await scenario.contents() == before

    _, out, err = await scenario.restore("--yes")
    assert "Restored 1 of 1 indexes: 2 splits added, 2 removed." in out
    assert f"audit rpc=Restore resource=index/{uid_text(uid)} outcome=succeeded" in err
    assert scenario.target_database.pair.password not in out + err
    assert await scenario.states() == RESTORED
    assert await metadata(scenario.target) == await metadata(scenario.original)
    assert (HEARTBEAT_KEY, "beat") in await select(scenario.target, "TABLE kv")


@pytest.mark.usefixtures("uid")
async def test_schema_is_created_only_with_yes(
    scenario: Scenario, fresh_database: ScratchDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QW_METASTORE_URI", fresh_database.primary_uri)
    assert "the schema will be created" in (await scenario.restore()).out
    assert await fresh_database.value("SELECT to_regclass('_sqlx_migrations')") is None
    await scenario.restore("--yes")
    assert await fresh_database.value("SELECT count(*) FROM splits") == 3
    assert (await scenario.run("migrate", "--check")).status == 0


@pytest.mark.parametrize("work", ["publish", "mark saved split", "mark other split", "merge"])
async def test_newer_work_is_refused_or_kept(scenario: Scenario, uid: IndexUid, work: str) -> None:
    await scenario.original.create_index("untouched")
    await scenario.save()
    target = scenario.target
    expected = dict(RESTORED)
    if work.startswith("mark"):
        split_id = "kept" if work == "mark saved split" else "a"
        await target.write("MarkSplitsForDeletion", index_uid=uid, split_ids=[split_id])
        expected[split_id] = MARKED
    else:
        replaced = ["kept"] if work == "merge" else []
        await target.publish(uid, "newer", replaced=replaced)
        expected |= {"newer": PUBLISHED} | dict.fromkeys(replaced, MARKED)
    await advance(target, uid, "kafka", first=10, second=30, third=5)
    await advance(target, uid, "ingest", shard=30)
    assert "index `logs`: Quickwit has written" in await scenario.refused()

    status = 1 if work == "mark saved split" else 0
    out = (await scenario.restore("--yes", "--force", status=status)).out
    assert "documents may be duplicated" in out
    assert await scenario.states() == expected
    positions = {"first": offset(20), "second": offset(20)}
    assert (await metadata(target))["checkpoint"]["kafka"] == positions
    assert await select(target, SHARDS) == [("1", offset(20))]


@pytest.mark.parametrize("is_newer", [False, True])
async def test_estimated_lag_is_not_trusted(scenario: Scenario, is_newer: bool) -> None:
    """Without a heartbeat, a standby that silently stops receiving WAL still reports no lag."""
    original = scenario.original
    original.standby.database.meter = LagMeter(max_lag=None)
    uid = await original.create_index()
    await original.publish(uid, "a")
    await scenario.load_old_dump()
    await original.publish(uid, "merged", replaced=["a"])
    async with original.synced_cache() as cache, original.pair.frozen_wal_senders():
        if is_newer:
            await original.publish(uid, "unseen")
            await scenario.load(await scenario.dump())
        for _ in range(2):
            now = time.monotonic()
            await until(lambda now=now: cache.status.lag(now) == 0)
        await scenario.save_live_cache()
    await scenario.restore("--yes", status=1 if is_newer else 0)
    newer = {"a": MARKED, "unseen": PUBLISHED} if is_newer else {}
    assert await scenario.states() == {"merged": PUBLISHED} | newer


@pytest.mark.parametrize("was_published", [False, True])
async def test_mark_is_kept_only_if_the_target_had_published_the_split(
    scenario: Scenario, uid: IndexUid, *, was_published: bool
) -> None:
    """The janitor marks the splits that an old backup lists as staged. Retention does not."""
    target = scenario.target
    if was_published:
        await target.write("PublishSplits", index_uid=uid, staged_split_ids=["merged"])
    await target.write("MarkSplitsForDeletion", index_uid=uid, split_ids=["merged"])
    assert "written 1 of its splits" in await scenario.refused()
    out = (await scenario.restore("--yes", "--force", status=1 if was_published else 0)).out
    assert f"{1 if was_published else 2} splits added" in out
    assert await scenario.states() == RESTORED | {"merged": MARKED if was_published else PUBLISHED}


async def test_replaced_source_is_listed(scenario: Scenario, uid: IndexUid) -> None:
    assert "source `" not in (await scenario.restore("--yes")).out
    await scenario.target.write("ToggleSource", index_uid=uid, source_id="kafka", enable=False)
    assert "source `kafka` is replaced by the file's" in (await scenario.restore()).out


async def test_shards_that_the_file_lacks_are_kept(scenario: Scenario, uid: IndexUid) -> None:
    await scenario.target.execute("DELETE FROM shards")
    await scenario.target.execute(INSERT_SHARDS, uid_text(uid), 3)
    await scenario.target.execute("UPDATE shards SET update_timestamp = now() WHERE shard_id = '3'")
    await scenario.restore("--yes")
    assert await select(scenario.target, SHARDS) == [("1", offset(20)), ("2", ""), ("3", "")]


async def test_work_between_the_plan_and_the_restore_is_noticed(
    scenario: Scenario, uid: IndexUid
) -> None:
    async with QueryRunner(scenario.target.primary.database).transaction() as connection:
        await connection.execute(
            "UPDATE splits SET split_state = $1, update_timestamp = now()"
            " WHERE split_id = 'merged'",
            MARKED,
        )
        restore = asyncio.create_task(scenario.restore("--yes", status=1))
        await until_blocked(scenario)
    assert "stopped at index `logs`" in (await restore).err
    assert await scenario.states() == {"merged": MARKED} | dict.fromkeys(
        ["a", "b", "kept"], PUBLISHED
    )


async def test_force_does_not_cover_an_index_that_had_no_conflict(
    scenario: Scenario, uid: IndexUid
) -> None:
    await scenario.target.write("DeleteIndex", index_uid=uid)
    other = uid_text(await scenario.target.create_index())
    async with QueryRunner(scenario.target.primary.database).transaction() as connection:
        await connection.execute(INSERT_SHARDS, other, 1)
        restore = asyncio.create_task(scenario.restore("--yes", "--force", status=1))
        await until_blocked(scenario)
    assert "it replaces the empty index" in (await restore).out
    assert await select(scenario.target, "SELECT index_uid FROM shards") == [(other,)]


async def until_blocked(scenario: Scenario) -> None:
    sql = """
        SELECT count(*) FROM pg_stat_activity
        WHERE datname = current_database() AND wait_event_type = 'Lock'
    """
    await until(lambda: scenario.target_database.value(sql), timeout=60)


@pytest.mark.usefixtures("uid")
async def test_killed_process_leaves_the_index_unchanged(scenario: Scenario) -> None:
    before = await scenario.contents()
    async with QueryRunner(scenario.target.primary.database).transaction() as connection:
        # The restore writes the shards after the splits.
        await connection.execute("SELECT FROM shards FOR UPDATE")
        command = [sys.executable, "-m", "proxy", "restore", scenario.path, "--yes"]
        process = await asyncio.create_subprocess_exec(*command)
        await until_blocked(scenario)
        process.kill()
        await process.wait()
    assert await scenario.contents() == before
    await scenario.restore("--yes")
    assert await scenario.states() == RESTORED


@pytest.mark.parametrize("data", ["none", "splits", "shards", "splits elsewhere"])
async def test_index_id_with_another_uid(scenario: Scenario, uid: IndexUid, data: str) -> None:
    target = scenario.target
    await target.write("DeleteIndex", index_uid=uid)
    changes = {"index_uri": "s3://elsewhere"} if data == "splits elsewhere" else {}
    config = compact(index_config("logs", **changes))
    other = (await target.write("CreateIndex", index_config_json=config)).index_uid
    expected = dict.fromkeys(["kept", "merged", "new"], PUBLISHED)
    if data == "shards":
        await target.execute(INSERT_SHARDS, uid_text(other), 1)
    elif data != "none":
        await target.publish(other, "newer")
        expected["newer"] = PUBLISHED

    if data == "none":
        await scenario.restore("--yes")
    else:
        before = await scenario.contents()
        assert uid_text(other) in (await scenario.restore("--yes", status=1)).out
        assert await scenario.contents() == before
        if data == "splits elsewhere":
            await scenario.restore("--yes", "--force", status=1)
            assert await scenario.contents() == before
            return
        await scenario.restore("--yes", "--force")
    assert await scenario.states() == expected
    assert await select(target, "SELECT index_uid FROM indexes") == [(uid_text(uid),)]


async def test_reused_opstamp_is_a_conflict(scenario: Scenario, uid: IndexUid) -> None:
    await scenario.original.write("CreateDeleteTask", index_uid=uid, query_ast="saved")
    await scenario.save()
    await scenario.target.write("CreateDeleteTask", index_uid=uid, query_ast="newer")
    assert "now have its opstamps [1]" in (await scenario.restore("--yes", status=1)).out
    out = (await scenario.restore("--yes", "--force", status=1)).out
    assert "the target's delete tasks [1] may erase the file's documents" in out
    assert "the file's delete tasks [1] must be created again" in out
    assert "the target's delete tasks [1] still apply, but may skip restored splits" in out
    ((query,),) = await select(scenario.target, "SELECT delete_query_json FROM delete_tasks")
    assert "newer" in query


async def test_primary_nodes_role_can_restore(
    scenario: Scenario, uid: IndexUid, monkeypatch: pytest.MonkeyPatch
) -> None:
    await scenario.original.write(
        "UpdateSplitsDeleteOpstamp", index_uid=uid, split_ids=["kept"], delete_opstamp=70
    )
    await scenario.save()
    database = scenario.target_database
    async with select_only_user(database) as login:
        monkeypatch.setenv("QW_METASTORE_URI", database.uris_for(login)[0])
        for grant in ("INSERT, UPDATE, DELETE ON ALL TABLES", "USAGE ON ALL SEQUENCES"):
            assert "GRANT" in (await scenario.restore(status=1)).err
            await database.execute(f"GRANT {grant} IN SCHEMA public TO {login.user}")
        await scenario.restore("--yes")
    assert (await scenario.target.write("CreateDeleteTask", index_uid=uid)).opstamp == 71


async def test_redacted_file_never_overwrites_credentials(scenario: Scenario) -> None:
    original = scenario.original
    uid = await create_index(original)
    moved = source_config("moved")
    await original.write("AddSource", index_uid=uid, source_config_json=compact(moved))
    await scenario.load(await scenario.dump())
    moved["params"]["topic"] = "other"
    await original.write("UpdateSource", index_uid=uid, source_config_json=compact(moved))
    added = compact(source_config("added"))
    await original.write("AddSource", index_uid=uid, source_config_json=added)
    await scenario.save(redact_secrets=True)
    assert b"k:9092" not in scenario.path.read_bytes()

    for _ in range(2):
        out = (await scenario.restore("--yes")).out
        assert re.findall(r"source `(\w+)` is disabled", out) == ["moved", "added"]
        sources = {item["source_id"]: item for item in (await metadata(scenario.target))["sources"]}
        assert sources["kafka"] == source_config("kafka")
        assert sources["ingest"] == source_config("ingest", "ingest")
        assert sources["moved"] == source_config("moved", enabled=False)
        assert sources["added"]["enabled"] is False
        assert REDACTED in json.dumps(sources["added"])


async def test_file_of_another_cluster_needs_force(scenario: Scenario) -> None:
    await scenario.target.create_index("theirs")
    theirs = await scenario.target.write("GetClusterIdentity")
    ours = await scenario.original.write("GetClusterIdentity")
    await scenario.original.create_index()
    await scenario.save()
    assert "another Quickwit cluster" in await scenario.refused()
    await scenario.restore("--yes", "--force")
    assert await scenario.target.write("GetClusterIdentity") == theirs

    # Quickwit has found an empty database, and created an identity and its default indexes.
    await scenario.target.execute("DELETE FROM indexes")
    await scenario.target.create_index("otel-logs")
    assert "cluster identity is replaced" in (await scenario.restore("--yes")).out
    assert await scenario.target.write("GetClusterIdentity") == ours


async def test_unrelated_target_needs_force_without_identities(scenario: Scenario) -> None:
    """Its Quickwit would merge the restored splits, and delete files that the original lists."""
    await scenario.target.create_index("theirs")
    await scenario.original.create_index()
    await scenario.save()
    assert "another Quickwit cluster" in await scenario.refused()
    await scenario.restore("--yes", "--force")
    await scenario.restore()


async def test_templates_are_not_rolled_back_in_a_newer_target(
    scenario: Scenario, uid: IndexUid
) -> None:
    await scenario.original.write("CreateIndexTemplate", index_template_json=template("one"))
    await scenario.save()
    newer = compact(json.loads(template("one")) | {"priority": 9})
    await scenario.target.write("CreateIndexTemplate", index_template_json=newer)
    await scenario.target.publish(uid, "newer")
    assert "template `one` is replaced" in await scenario.refused()
    assert await select(scenario.target, "SELECT priority FROM index_templates") == [(9,)]


async def test_splits_that_the_target_has_deleted_are_pointed_out(
    scenario: Scenario, uid: IndexUid
) -> None:
    warning = "searches will fail on their missing files"
    assert warning not in (await scenario.restore("--yes")).out
    await scenario.target.write("MarkSplitsForDeletion", index_uid=uid, split_ids=["kept"])
    await scenario.target.write("DeleteSplits", index_uid=uid, split_ids=["kept"])
    assert warning in (await scenario.restore()).out


async def test_malformed_rows_are_reported_and_the_rest_is_restored(
    scenario: Scenario, uid: IndexUid
) -> None:
    await scenario.original.create_index("broken")
    await scenario.original.execute(
        "UPDATE indexes SET index_metadata_json = '{' WHERE index_id = 'broken';"
        """UPDATE splits SET split_metadata_json = '{"footer_offsets": {"end": 1}}'"""
        " WHERE split_id IN ('kept', 'new')"
    )
    await scenario.save(status=1)
    out = (await scenario.restore("--yes", status=1)).out
    assert "index `broken` is skipped: its metadata was malformed" in out
    assert "index `logs`: 1 of its splits are left out" in out
    assert await scenario.states() == {key: RESTORED[key] for key in RESTORED.keys() - {"new"}}


async def test_cache_of_the_target_finds_restored_splits(
    scenario: Scenario, uid: IndexUid, monkeypatch: pytest.MonkeyPatch
) -> None:
    original = scenario.original
    await original.execute("DELETE FROM splits WHERE split_id = 'kept'")
    await original.publish(uid, "newest")
    monkeypatch.setenv(
        "QW_METASTORE_URI", original.pair.primary_uri(original.primary.database.uri.database)
    )
    async with original.synced_cache() as cache:
        await until_listed(cache, uid, {"merged", "new", "newest"})
        await scenario.restore("--yes", "--force")
        await until_listed(cache, uid, {"kept", "merged", "new", "newest"})


@pytest.mark.parametrize("is_ahead_by_publish", [False, True])
async def test_waiting_cache_resumes_after_a_restore(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch, *, is_ahead_by_publish: bool
) -> None:
    original = scenario.original
    uid = await original.create_index()
    await original.publish(uid, "a")
    async with original.synced_cache() as cache:
        await scenario.save_live_cache()
        await original.set_commit_timeout(uid, 99)
        if is_ahead_by_publish:
            await original.publish(uid, "b")
        await original.sync(cache)
        await original.execute("TRUNCATE indexes CASCADE")
        await until(lambda: cache.status.is_waiting)
        monkeypatch.setenv(
            "QW_METASTORE_URI", original.pair.primary_uri(original.primary.database.uri.database)
        )
        await scenario.restore("--yes")
        if is_ahead_by_publish:
            await original.publish(uid, "c")
            (saved,) = await until(lambda: cache.status.saved)
            scenario.path = Path(saved.path)
            await scenario.restore("--yes", "--force")
            await until_listed(cache, uid, {"a", "b", "c"})
            await until(lambda: not cache.status.saved)
        await original.sync(cache)
        assert not cache.status.is_waiting
        assert not list_saved_files(original.file)


def edit(sql: str) -> Callable[[Path], None]:
    def apply(path: Path) -> None:
        with closing(sqlite3.connect(path)) as connection:
            # Like a file that a node has saved, it then has no checksum.
            connection.executescript(f"PRAGMA application_id = 0; {sql}")

    return apply


def zero_a_page(path: Path) -> None:
    edit("")(path)
    position = root_page_offset(path, "splits_by_time")
    with path.open("r+b") as file:
        file.seek(position)
        file.write(bytes(4096))


@pytest.mark.usefixtures("uid")
async def test_unusable_files_are_rejected(scenario: Scenario, tmp_path: Path) -> None:
    intact = scenario.path.read_bytes()
    cases: list[tuple[Callable[[Path], object], str]] = [
        (Path.unlink, "No such file"),
        (lambda path: path.write_bytes(b""), "is empty"),
        (lambda path: path.write_bytes(b"PGDMP" * 1000), "is not a cache file"),
        (lambda path: path.write_bytes(intact[:-4096]), "is damaged"),
        (lambda path: path.write_bytes(intact.replace(b'docs":5', b'docs":4')), "has changed"),
        (lambda path: path.write_bytes(gzip.compress(intact)[:-20]), "is damaged"),
        (zero_a_page, "is damaged"),
        (edit("PRAGMA user_version = 2"), "has cache format 2"),
        (edit("DELETE FROM header"), "is incomplete"),
        (edit("DELETE FROM splits WHERE split_id = 'new'"), "splits are missing"),
        (edit("DELETE FROM documents"), "is damaged"),
        (edit("UPDATE documents SET document = zeroblob(length(document))"), "is damaged"),
        (edit("UPDATE indexes SET document = zeroblob(100)"), "is damaged"),
        (edit("UPDATE backup_rows SET json = '{'"), "is damaged"),
    ]
    before = await scenario.contents()
    for damage, message in cases:
        scenario.path.write_bytes(intact)
        damage(scenario.path)
        assert message in (await scenario.restore("--yes", status=1)).err
    assert await scenario.contents() == before

    # A plain copy of a stopped node's file is usable.
    shutil.copy(scenario.original.file, scenario.path)
    await scenario.restore("--yes")
    assert await scenario.states() == RESTORED


@pytest.mark.usefixtures("uid")
async def test_incomplete_backup_needs_an_explicit_option(scenario: Scenario) -> None:
    await scenario.original.execute("DROP TABLE shards")
    await scenario.save(status=1)
    assert "cannot read `shards`" in (await scenario.restore("--yes", status=1)).err
    await scenario.restore("--yes", "--allow-incomplete")
    assert await scenario.states() == RESTORED
    assert await select(scenario.target, SHARDS) == [("1", "")]


async def test_metadata_in_a_newer_format_is_restored_unchanged(scenario: Scenario) -> None:
    await scenario.original.create_index()
    for members in ({}, {"index_config": {"retention": {"max_bytes": 1}}}):
        document = compact({"version": "0.10", **members})
        await scenario.original.execute("UPDATE indexes SET index_metadata_json = $1", document)
        await scenario.target.execute("DELETE FROM indexes")
        await scenario.save()
        for _ in range(2):
            await scenario.restore("--yes")
        assert await metadata(scenario.target) == await metadata(scenario.original)
