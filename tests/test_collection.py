"""Which tests pytest collects and selects."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.conftest import collect_ignore

TESTS = Path(__file__).parent
PROJECT = {
    "pytest.ini": "[pytest]\ntestpaths = suite\nmarkers =\n  slow\n  timing\n",
    "suite/conftest.py": "from tests.conftest import pytest_configure\n",
    "suite/test_sample.py": (
        "import pytest\n"
        "def test_main(): pass\n"
        "@pytest.mark.slow\ndef test_slow(): pass\n"
        "@pytest.mark.timing\ndef test_timing(): pass\n"
    ),
}


def test_optional_suites_can_be_collected() -> None:
    """The main tests never run them, so a renamed helper would go unnoticed until a release."""
    suites = [str(TESTS / name) for name in collect_ignore]
    command = [sys.executable, "-m", "pytest", "--collect-only", "-p", "no:cacheprovider", *suites]
    result = subprocess.run(command, cwd=TESTS.parent, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("", {"main"}),
        ("-n 1", {"main"}),
        ("suite/test_sample.py", {"main", "slow", "timing"}),
        ("-m slow", {"slow"}),
        ("-k test_timing", {"timing"}),
    ],
)
def test_only_the_main_tests_run_unless_others_are_named(
    tmp_path: Path, arguments: str, expected: set[str]
) -> None:
    (tmp_path / "suite").mkdir()
    for name, text in PROJECT.items():
        (tmp_path / name).write_text(text)
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-rp", *arguments.split()],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(TESTS.parent)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert set(re.findall(r"PASSED \S+::test_(\w+)", result.stdout)) == expected, result.stdout
