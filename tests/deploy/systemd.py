"""A host for the example units, with its files in a directory and a stand-in for `systemctl`."""

from __future__ import annotations

import os
import pwd
import re
import signal
import subprocess
import sys
import textwrap
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, Self

from tests.docs.pages import ROOT

UNIT: Final = ROOT / "config" / "systemd" / "metastore-proxy@.service"
HEARTBEAT_UNIT: Final = UNIT.with_name("metastore-proxy-heartbeat.service")

_SYSTEM_PATH: Final = re.compile(r"(?<![\w.])/(?=etc/|opt/|usr/local/|var/lib/)")
# Starts or restarts the unit that is the last argument, with as few variables as systemd would
# give it.
_SYSTEMCTL: Final = """#!/bin/bash
unit=${!#}
file=/etc/systemd/system/${unit/@*/@}.service
mkdir -p /var/lib/"$(sed -n 's/^StateDirectory=//p' "$file")"
command=$(sed -n "s/^ExecStart=//; T; s/%i/${unit#*@}/; p" "$file")
cd /
if [ "$1" = restart ]; then
  pid=$(cat /var/lib/"$unit".pid)
  kill $pid
  # An orphan that nothing has reaped yet has no command line.
  while grep -qs . /proc/$pid/cmdline; do sleep 0.1; done
fi
env -i PATH=/usr/bin:/bin $command >> /var/lib/journal 2>&1 < /dev/null &
echo $! | tee -a /var/lib/pids > /var/lib/"$unit".pid
"""


def header_blocks(unit: Path) -> list[str]:
    """Return each group of commands in a unit's header."""
    groups = re.findall(r"(?m)(?:^#   .*\n)+", unit.read_text())
    return [textwrap.dedent(re.sub(r"(?m)^#", "", group)) for group in groups]


class Host:
    """A host on which the first block of the unit's header has run, except for useradd and pip.

    Attributes:
        directory: The working directory of commands, which has a copy of `config`.
        program: The installed `metastore-proxy` command.
    """

    def __init__(
        self, root: Path, *, user: str | None = None, localize: Callable[[str], str] = str
    ) -> None:
        """Install under `root`, for the current user by default. `localize` maps the addresses."""
        self._root = root
        self._user = pwd.getpwuid(os.getuid()) if user is None else pwd.getpwnam(user)
        self._localize = localize
        self.directory = root / "checkout"
        self.program = self.path("/opt/metastore-proxy/bin/metastore-proxy")
        for file in (*UNIT.parent.iterdir(), *(ROOT / "config").glob("*.yaml")):
            self._write(self.directory / file.relative_to(ROOT), file.read_text())
        self._write(self.path("/usr/local/bin/systemctl"), _SYSTEMCTL)
        self._write(self.program, "")
        self.program.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m proxy "$@"\n')
        for name in ("/etc/systemd/system", "/var/lib/metastore-proxy"):
            self.path(name).mkdir(parents=True)
        installation = header_blocks(UNIT)[0]
        result = self.run(re.sub(r"(?m)^.*(useradd|venv|pip install).*\n", "", installation))
        assert result.returncode == 0, result.stderr

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        with suppress(FileNotFoundError):
            for pid in self.path("/var/lib/pids").read_text().split():
                with suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)

    def path(self, name: str) -> Path:
        """Return where an absolute path of the host is."""
        return self._root / name.removeprefix("/")

    def run(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run commands as the administrator, until one fails."""
        return subprocess.run(
            ["bash", "-ec", self._relocate(script)],
            cwd=self.directory,
            env={"PATH": f"{self.path('/usr/local/bin')}:/usr/bin:/bin"},
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )

    def journal(self) -> str:
        """Return the output of all services."""
        return self.path("/var/lib/journal").read_text()

    def _write(self, path: Path, text: str) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(self._relocate(text))
        path.chmod(0o755)

    def _relocate(self, text: str) -> str:
        text = self._localize(text).replace("user=metastore-proxy", f"user={self._user.pw_name}")
        # Only root can give a file to another user's group.
        group = self._user.pw_gid if os.getuid() == 0 else os.getgid()
        text = text.replace("-g metastore-proxy", f"-g {group}")
        return _SYSTEM_PATH.sub(f"{self._root}/", text)
