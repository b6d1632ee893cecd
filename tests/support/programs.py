"""Programs that a few tests need, and that their makers do not publish for Python."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path
from typing import Final

import pytest

from proxy.cli.demo.postgres import IS_ROOT, is_world_accessible

# Where `make test` installs them from conda-forge.
INSTALLED: Final = Path(sys.prefix) / "programs" / "bin"


def find_program(name: str) -> Path:
    """Return an installed program, else that of PATH. Skips the test where there is none."""
    found = shutil.which(name, path=f"{INSTALLED}:{os.environ['PATH']}")
    return Path(found or pytest.skip(f"there is no {name}: see docs/develop.md"))


def find_postgresql() -> Path:
    """Return the programs of a PostgreSQL with TLS: from Debian, conda-forge or PATH."""
    debian = max(Path("/usr/lib/postgresql").glob("*/bin/postgres"), default=None)
    binaries = (debian or find_program("postgres")).resolve().parent
    if IS_ROOT and not is_world_accessible(binaries):
        # Unlike the embedded one, it does not run from a copy.
        pytest.skip(f"PostgreSQL, as the user `nobody`, cannot enter {binaries}")
    return binaries
