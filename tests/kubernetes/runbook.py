"""Runs the Kubernetes commands of docs/recovery.md, as they are written."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.docs.pages import ROOT, blocks
from tests.kubernetes.cluster import CONTEXT_VARIABLE, Namespace, wait_until
from tests.support.programs import find_program

PAGE = ROOT / "docs" / "recovery.md"


@dataclass(frozen=True)
class Runbook:
    """An operator's shell, whose working directory receives the saved caches."""

    namespace: Namespace
    directory: Path

    def save_caches(self) -> list[Path]:
        """Follow step 1, and return the files. The newest is also available as `backup.sqlite`."""
        # The pods are listed in alphabetical order.
        times = re.findall(r"^Saved .* \((.+) UTC\)", self._run(_block("cache save")), re.MULTILINE)
        files = sorted(self.directory.glob("caches-*/*.sqlite"))
        _, newest = max(zip(times, files, strict=True))
        (self.directory / "backup.sqlite").symlink_to(newest)
        return files

    def restore(self) -> str:
        """Follow step 5, with the Service `new-server` as the target, and return the output."""
        return self._run(_block("run restore")) + self._run(_block("restore - --yes"))

    @contextmanager
    def quickwit_stopped(self, *, has_kafka: bool) -> Iterator[None]:
        """Follow steps 4 and 8. The block restores the database, and moves the address."""
        self._run(_block("--replicas=0"))
        if has_kafka:
            restarts = self._indexer_restarts()
            assert "exit code 137" in self._run(_block("kill -INT"))
            wait_until(lambda: self._indexer_restarts() > restarts, "the indexer has restarted")
        yield
        self._run(_block("--replicas=1"))

    def restart_indexers(self) -> None:
        """Follow step 9, which waits for the new pods."""
        script = _block("rollout restart")
        self._run(script.replace("rollout status", "rollout status --timeout=10m"))

    def _indexer_restarts(self) -> int:
        (container,) = self.namespace.get("pod/quickwit-indexer-0")["status"]["containerStatuses"]
        return container["restartCount"]

    def _run(self, script: str) -> str:
        context = f"--context={os.environ[CONTEXT_VARIABLE]}"
        kubectl = shlex.join([str(find_program("kubectl")), context, "-n", self.namespace.name])
        script = script.replace("kubectl -n quickwit", kubectl)
        # The tests create their users with roles.sql.
        script = script.replace("//quickwit:", "//quickwit_owner:")
        result = subprocess.run(
            ["/bin/sh", "-ec", script],
            cwd=self.directory,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        assert result.returncode == 0, result.stdout
        return result.stdout


def _block(command: str) -> str:
    (script,) = (
        block.text for block in blocks(PAGE) if "kubectl" in block.text and command in block.text
    )
    return script
