"""Runs the Kubernetes commands of docs/recovery-containers.md, as they are written."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from dataclasses import dataclass
from pathlib import Path

from tests.docs.pages import ROOT, blocks
from tests.kubernetes.cluster import CONTEXT_VARIABLE, Namespace, wait_until
from tests.kubernetes.postgres import VERIFY_FULL
from tests.support.programs import find_program

PAGE = ROOT / "docs" / "recovery-containers.md"


@dataclass(frozen=True)
class Runbook:
    """An operator's shell, whose working directory receives the exports."""

    namespace: Namespace
    directory: Path

    def kill_writers(self) -> None:
        """Follow step 1."""
        restarts = self._indexer_restarts()
        assert "exit code 137" in self._run(_block("--replicas=0"))
        wait_until(lambda: self._indexer_restarts() > restarts, "the indexer has restarted")

    def save_caches(self) -> list[Path]:
        """Begin step 2, and return the files. The newest is also available as `backup.sqlite`."""
        # The pods are listed in alphabetical order.
        times = re.findall(r"^Exported .* \((.+) UTC\)", self._run(_block("mktemp")), re.MULTILINE)
        files = sorted(self.directory.glob("exports-*/*.sqlite"))
        _, newest = max(zip(times, files, strict=True))
        (self.directory / "backup.sqlite").symlink_to(newest)
        return files

    def save_newer_cache(self) -> None:
        """Save the second file of step 2."""
        self._run(_block("--live"))

    def check_file(self) -> None:
        """Finish step 2, which starts the temporary pod."""
        self._run(_block("kind: Pod"))
        assert "The file is intact" in self._run(self._for_saved_files(_block("cat > /tmp/")))

    def restore(self) -> None:
        """Follow step 4, with the second file if there is one."""
        script = self._for_saved_files(_block("QW_METASTORE_URI")).replace(
            ":5432/quickwit", f":5432/quickwit{VERIFY_FULL}"
        )
        assert VERIFY_FULL in script
        assert "Nothing was changed" in self._run(script)
        output = self._run(script.replace("\nEOF", " --yes\nEOF"))
        assert re.search(r"Restored (\d+) of \1 indexes", output), output

    def start_writers(self) -> None:
        """Follow step 5."""
        self._run(_block("--replicas=1"))

    def _for_saved_files(self, script: str) -> str:
        if (self.directory / "newer.sqlite").exists():
            return script
        return script.replace(" --newer /tmp/newer.sqlite", "")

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
