"""Runs the recovery guide's script that removes splits without a file, on faulty storage."""

from __future__ import annotations

import asyncio
import os
import re
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.quickwit.guide import LOCAL_AWS, guide_script
from tests.restore.conftest import Scenario, select
from tests.restore.test_newer import create_index_at

ALL_SPLITS = {"a", "gone", "lost", "z"}
# The body of an `aws` function that misbehaves, and the reason that the script must give.
FAULTS = {
    "fails": ("return 255", "the listing failed"),
    "is empty": ("return 0", "none of its splits"),
    "fails midway": ('intact "$@" | head -n 2; return 255', "the listing failed"),
    "has the wrong prefix": ("echo '2026-01-01 00:00:00 9 other.split'", "none of its splits"),
    "is truncated": ('intact "$@" > all && grep -v "z.split$" all || [ -s all ]', "is incomplete"),
    "cannot look up": ('intact "$@" || return 254', "the lookup of"),
}


@dataclass
class Storage:
    """A directory that has the files `a` and `z` of the index `logs`."""

    scenario: Scenario
    directory: Path

    async def add_index(self, index_id: str, split_ids: set[str], files: set[str]) -> None:
        path = self.directory / index_id
        path.mkdir()
        metastore = self.scenario.target
        uid = await create_index_at(metastore, index_id, f"file://{path}")
        await metastore.publish(uid, *split_ids)
        await metastore.stage(uid, f"{index_id}-uploading")
        for split_id in files:
            (path / f"{split_id}.split").touch()

    async def run(self, aws: str = 'intact "$@"', shell: str = "sh") -> tuple[int | None, str]:
        """Run the script, given the body of `aws`, and return its exit status and output."""
        functions = f"{LOCAL_AWS.replace('aws()', 'intact()')}aws() {{\n{aws}\n}}\n"
        path = f"{self.scenario.target_database.pair.binaries}:{os.environ['PATH']}"
        process = await asyncio.create_subprocess_exec(
            *shell.split(),
            "-c",
            functions + guide_script("refuse()"),
            cwd=self.directory,
            env={**os.environ, "PATH": path, "TMPDIR": str(self.directory)},
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        output, _ = await process.communicate()
        return process.returncode, output.decode()

    async def published(self) -> set[str]:
        sql = "SELECT split_id FROM splits WHERE split_state = 'Published'"
        return {split_id for (split_id,) in await select(self.scenario.target, sql)}


@pytest.fixture
async def storage(scenario: Scenario, tmp_path: Path) -> Storage:
    storage = Storage(scenario, tmp_path)
    await storage.add_index("logs", ALL_SPLITS, files={"a", "z"})
    return storage


@pytest.mark.parametrize("shell", ["sh", "sh -e", "bash"])
async def test_only_splits_without_a_file_are_removed(storage: Storage, shell: str) -> None:
    await storage.add_index("intact", {"kept"}, files={"kept", "orphan"})
    await storage.add_index("empty", set(), files=set())
    status, output = await storage.run(shell=shell)
    assert status == 0, output
    assert re.fullmatch(r"logs:\w+: DELETE 2\n", output)
    assert await storage.published() == {"a", "z", "kept"}
    # The janitor would delete the file of a marked split.
    sql = "SELECT split_state FROM splits WHERE split_state != 'Published'"
    assert await select(storage.scenario.target, sql) == [("Staged",)] * 3
    assert await storage.run(shell=shell) == (0, "")


@pytest.mark.parametrize("fault", FAULTS)
async def test_faulty_listing_is_refused(storage: Storage, fault: str) -> None:
    aws, reason = FAULTS[fault]
    status, output = await storage.run(aws)
    assert (status, reason in output) == (1, True), output
    assert await storage.published() == ALL_SPLITS


async def test_index_without_any_file_is_refused_alone(storage: Storage) -> None:
    await storage.add_index("deleted", {"b"}, files=set())
    await storage.add_index("last", {"c", "d"}, files={"c"})
    status, output = await storage.run()
    assert (status, output.count("refused")) == (1, 1), output
    assert await storage.published() == {"a", "z", "b", "c"}


async def test_split_that_is_published_after_the_listing_is_kept(storage: Storage) -> None:
    publish = "UPDATE splits SET split_state = 'Published'"
    aws = f'intact "$@" && psql -q "$QW_METASTORE_URI" -c "{publish}"'
    assert (await storage.run(aws))[0] == 0
    assert await storage.published() == {"a", "z", "logs-uploading"}


async def test_unreachable_database_is_an_error(
    storage: Storage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QW_METASTORE_URI", "postgresql://127.0.0.1:1/quickwit")
    assert (await storage.run())[0] != 0
