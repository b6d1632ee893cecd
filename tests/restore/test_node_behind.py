"""The guide tells a node that was only behind from one that has data which a restore lacks."""

from __future__ import annotations

import sqlite3
from contextlib import chdir, closing
from pathlib import Path
from typing import Final

import pytest

from proxy.problems import ProblemCode
from proxy.state.cache_status import DataLoss
from proxy.status.causes import CAUSES
from tests.cache.support import run_sql, until_listed
from tests.docs.pages import ROOT, blocks
from tests.restore.conftest import Scenario
from tests.support.caches import until_saved
from tests.support.optional import present

pytestmark = pytest.mark.slow

SECTION: Final = "#a-node-that-was-only-behind"
BEHIND: Final = "behind"
OTHER_DATA: Final = "may have other data"


def compare_files(scenario: Scenario) -> str:
    """Run the guide's comparison of `node.sqlite` with `backup.sqlite`, and return its output."""
    page = ROOT / "docs" / "recovery-variants.md"
    (script,) = (block.text for block in blocks(page) if "node.sqlite" in block.text)
    command, attach, *query, _ = script.splitlines()
    assert command == f"sqlite3 -readonly {scenario.path.name} <<'EOF'"
    with chdir(scenario.path.parent), closing(sqlite3.connect(scenario.path)) as connection:
        connection.execute(attach)
        ((verdict,),) = connection.execute("\n".join(query))
    return verdict


async def save_node(scenario: Scenario) -> Path:
    """Sync a cache of the original, and save it as `node.sqlite`."""
    path = scenario.path.with_name("node.sqlite")
    async with scenario.original.synced_cache():
        assert (await scenario.run("cache", "save", str(path))).status == 0
    return path


def edit_lineage(path: Path, field: str, value: str) -> None:
    header = f"json_replace(CAST(json AS TEXT), '$.lineage.{field}', {value})"
    run_sql(f"UPDATE header SET json = CAST({header} AS BLOB)")(path)


async def test_node_that_missed_a_merge_was_only_behind(
    scenario: Scenario, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    original = scenario.original
    name = present(original.standby.database.uri.database)
    monkeypatch.setenv("QW_METASTORE_URI", original.pair.primary_uri(name))
    data_dir = tmp_path / "behind"
    uid = await original.create_index()
    await original.publish(uid, "first", "second", num_docs=5)
    async with original.synced_cache(data_dir=data_dir):
        pass
    await original.publish(uid, "merged", replaced=["first", "second"], num_docs=10)
    await scenario.save()
    await original.execute("TRUNCATE indexes CASCADE")
    await scenario.restore("--yes")

    monkeypatch.setenv("QW_DATA_DIR", str(data_dir))
    async with original.synced_cache(data_dir=data_dir) as cache:
        await until_saved(cache, DataLoss(splits=2, documents=10))
        result = await scenario.run("cache", "save", str(tmp_path / "node.sqlite"))
        assert compare_files(scenario) == BEHIND
        (saved,) = cache.status.saved
        assert f"Exporting {saved.path}," in result.err
        Path(saved.path).unlink()  # noqa: ASYNC240
        await until_saved(cache)
        await until_listed(cache, uid, {"merged"})


async def test_node_that_was_ahead_has_other_data(scenario: Scenario) -> None:
    uid = await scenario.original.create_index()
    await scenario.original.publish(uid, "shared")
    await scenario.save()
    await scenario.original.publish(uid, "lost")
    node = await save_node(scenario)
    assert compare_files(scenario) == OTHER_DATA
    # A cache reads the WAL position after its snapshot, so the positions alone can mislead.
    edit_lineage(node, "position.lsn", "1")
    assert compare_files(scenario) == OTHER_DATA


async def test_earlier_file_has_other_data_than_a_copy_of_the_damaged_database(
    scenario: Scenario,
) -> None:
    original = scenario.original
    uid = await original.create_index()
    await original.publish(uid, "lost")
    await save_node(scenario)
    await original.execute("TRUNCATE splits")
    await original.publish(uid, "after")
    # As in a replaced pod.
    original.file.unlink()
    await scenario.save()
    assert compare_files(scenario) == OTHER_DATA


async def test_earlier_file_of_another_history_has_other_data(scenario: Scenario) -> None:
    uid = await scenario.original.create_index()
    await scenario.original.publish(uid, "earlier")
    node = await save_node(scenario)
    await scenario.original.publish(uid, "later")
    await scenario.save()
    contents = node.read_bytes()
    for field in ("system_id", "position.timeline", "position.lsn"):
        assert compare_files(scenario) == BEHIND
        edit_lineage(node, field, str(2**62))
        assert compare_files(scenario) == OTHER_DATA, field
        node.write_bytes(contents)

    # Aurora hides the position, so only one run of one server is known to have one history.
    for path in (node, scenario.path):
        edit_lineage(path, "position", "NULL")
    assert compare_files(scenario) == BEHIND
    edit_lineage(node, "incarnation", "'another'")
    assert compare_files(scenario) == OTHER_DATA


def test_advice_about_a_saved_cache_leads_to_the_comparison() -> None:
    for code in (ProblemCode.CACHE_SAVED, ProblemCode.CACHE_WAITING):
        assert SECTION in CAUSES[code].advice
    for page in (ROOT / "docs" / "recovery.md", ROOT / "config" / "prometheus" / "RUNBOOK.md"):
        assert SECTION in page.read_text("utf-8"), page
