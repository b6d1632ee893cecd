"""Containers of our image as processes: the variables and files of their description, and no more.

Each has a loopback address for its own, so that all keep the ports of their image.
"""

from __future__ import annotations

import json
import secrets
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Final

import aiohttp
from dockerfile_parse import DockerfileParser

from proxy.cli.demo.processes import ChildProcess
from tests.support.waiting import until

ROOT: Final = Path(__file__).parents[2]
IMAGE: Final = ROOT / "config" / "docker"
# A file system that cannot be written to, and a user without a name.
_CONFINED: Final = """
while read -r _ _ _ _ point _; do
    case $point in /proc) ;; *) mount -o remount,ro,bind "$point" 2>/dev/null ;; esac
done </proc/self/mountinfo
(: >/tmp/written) 2>/dev/null && exit 1
exec unshare --user --map-user=1005 --map-group=1005 -- "$@"
"""


@cache
def launcher() -> tuple[str, ...]:
    """Return what confines a command as a container does; nothing where this machine cannot."""
    command = ("unshare", "--mount", "--user", "--map-root-user", "sh", "-c", _CONFINED, "sh")
    if shutil.which("unshare") and subprocess.run([*command, "true"], check=False).returncode == 0:
        return command
    return ()


@cache
def instructions() -> Mapping[str, str]:
    """Return of each kind of instruction in the Dockerfile the last one."""
    structure = DockerfileParser(path=str(IMAGE)).structure
    return {one["instruction"]: one["value"] for one in structure}


def entrypoint() -> list[str]:
    """Return the command of the image, to which a container's arguments are added."""
    command: list[str] = json.loads(instructions()["ENTRYPOINT"])
    return command


class Container(ChildProcess):
    """One container. `environment` is added to the image's, and beats it."""

    def __init__(
        self, name: str, environment: Mapping[str, str], directory: Path, address: str
    ) -> None:
        super().__init__(name, directory)
        self.address = address
        variables = {
            **DockerfileParser(path=str(IMAGE)).envs,
            # Where the image has the file, and the programs below, is not where they are here.
            "QW_CONFIG": str(IMAGE / "node.yaml"),
            **environment,
            "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin",
            "HOME": "/",
            # Every interface of its own; here they are this machine's.
            "QW_LISTEN_ADDRESS": address,
        }
        self._inside = ["env", "-i", "-C", "/", *(f"{k}={v}" for k, v in variables.items())]
        self._inside += launcher()

    def start(self, arguments: Sequence[str]) -> None:
        """Start the image's entry point with arguments."""
        self.launch([*self._inside, *entrypoint(), *arguments], {})

    def execute(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Run a command in the container, as `kubectl exec` does."""
        return subprocess.run(
            [*self._inside, *command], capture_output=True, text=True, check=False, timeout=60
        )

    async def passes(self, path: str, port: int) -> bool:
        """Whether a GET of one of its ports succeeds."""
        url = f"http://{self.address}:{port}{path}"
        try:
            async with aiohttp.ClientSession() as http, http.get(url) as answer:
                return answer.status == 200
        except OSError:
            return False

    async def wait_ready(self, port: int) -> None:
        """Wait until the node is ready; fail when it has ended."""

        async def is_ready() -> bool:
            assert self.pid is not None, self.log
            return await self.passes("/health/readyz", port)

        await until(is_ready, lambda: self.log, timeout=60)

    @property
    def log(self) -> str:
        """What it has written."""
        return self.log_path.read_text(errors="replace")


class Machine:
    """Starts containers, each on an address of its own. They end with the tests."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._count = 0
        # Machines beside each other, as those of pytest-xdist, must not meet.
        self._network = f"127.{1 + secrets.randbelow(254)}.{secrets.randbelow(256)}"

    def next_address(self) -> str:
        """Return the address of the container that is started next."""
        return f"{self._network}.{self._count + 1}"

    def start(
        self, name: str, arguments: Sequence[str], environment: Mapping[str, str]
    ) -> Container:
        """Start a container."""
        container = Container(name, environment, self.directory, self.next_address())
        container.start(arguments)
        self._count += 1
        return container
