"""Runs the Kubernetes commands of docs/recovery.md, as they are written."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from dataclasses import dataclass
from pathlib import Path

from tests.docs.pages import ROOT, blocks
from tests.kubernetes.cluster import CONTEXT_VARIABLE, Namespace
from tests.support.programs import find_program


@dataclass(frozen=True)
class Runbook:
    """An operator's shell, whose working directory receives the saved caches."""

    namespace: Namespace
    directory: Path

    def save_caches(self) -> list[Path]:
        """Follow step 1, and return the files. The newest is also available as `backup.sqlite`."""
        # The pods are listed in alphabetical order.
        times = re.findall(r"^Saved .* \((.+) UTC\)\.$", self._run("cache save"), re.MULTILINE)
        files = sorted(self.directory.glob("caches-*/*.sqlite"))
        _, newest = max(zip(times, files, strict=True))
        (self.directory / "backup.sqlite").symlink_to(newest)
        return files

    def restore(self) -> str:
        """Follow step 4, with the Service `new-server` as the target, and return the output."""
        return self._run("metastore-proxy restore")

    def _run(self, command: str) -> str:
        (script,) = (
            block.text
            for block in blocks(ROOT / "docs" / "recovery.md")
            if "kubectl" in block.text and command in block.text
        )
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
