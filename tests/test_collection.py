"""The suites that need other software still load, although the main tests never run them."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.conftest import collect_ignore

TESTS = Path(__file__).parent


def test_optional_suites_can_be_collected() -> None:
    """Otherwise, renaming a shared helper would go unnoticed until the next release."""
    suites = [str(TESTS / name) for name in collect_ignore]
    command = [sys.executable, "-m", "pytest", "--collect-only", "-p", "no:cacheprovider", *suites]
    result = subprocess.run(command, cwd=TESTS.parent, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
