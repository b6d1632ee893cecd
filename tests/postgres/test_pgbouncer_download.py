"""The pooler tests must not fail merely because the downloaded PgBouncer lacks a library."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support import pgbouncer


async def test_download_that_cannot_start_counts_as_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "usr" / "sbin" / "pgbouncer"
    program.parent.mkdir(parents=True)
    # This is how the dynamic linker exits without libevent.
    program.write_text("#!/bin/sh\nexit 127\n")
    program.chmod(0o755)
    monkeypatch.setattr(pgbouncer, "CACHE", tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(pytest.skip.Exception, match="cannot start"):
        await pgbouncer.supports_prepared_statements()
