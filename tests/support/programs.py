"""Programs that a few tests need, and that their makers do not publish for Python."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path
from typing import Final

import pytest

# Where `make test` installs them from conda-forge.
INSTALLED: Final = Path(sys.prefix) / "programs" / "bin"


def find_program(name: str) -> Path:
    """Return an installed program, else that of PATH. Skips the test where there is none."""
    found = shutil.which(name, path=f"{INSTALLED}:{os.environ['PATH']}")
    return Path(found or pytest.skip(f"there is no {name}: see docs/develop.md"))
