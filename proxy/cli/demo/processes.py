"""Programs and directories that do not outlive this process, and nodes as such programs."""

from __future__ import annotations

import asyncio
import itertools
import os
import re
import resource
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

import aiohttp

from proxy.roles import Role

HOST: Final = "127.0.0.1"
# Each process begins elsewhere, so that two do not choose the same port at the same moment.
_candidates: Final = itertools.count(os.getpid() * 997)
# Reads names of directories until the pipe is closed, which happens however this process ends. Then
# it ends its own process group, and removes the directories; again while somebody writes there.
_CLEANER: Final = """
trap "" HUP INT QUIT TERM
while read -r directory; do set -- "$@" "$directory"; done
kill -QUIT 0; kill -CONT 0
for _ in 1 2 3 4 5 6 7 8 9; do rm -rf "$@" && exit; sleep 0.3; done
"""


class ProcessError(OSError):
    """A program did not do what it was started for. The text says why, by its log."""


def free_port() -> int:
    """Return a port that nobody listens on.

    Outgoing connections do not take it either, so that a server finds it free after a restart.
    """
    for _ in range(17_000):
        port = 15_000 + next(_candidates) % 17_000
        with socket.socket() as probe, suppress(OSError):
            probe.bind((HOST, port))
            return port
    raise ProcessError(f"no port of {HOST} between 15000 and 32000 is free")


@cache
def _cleaner() -> tuple[int, int]:
    """Start the shell that cleans up after this process; return its process group and its pipe."""
    # The signal that ends PostgreSQL would make other programs leave a file with their memory. What
    # a shell runs in the background ignores it, and so would the programs started here.
    resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
    signal.signal(signal.SIGQUIT, signal.SIG_DFL)
    read, write = os.pipe()
    files = ((os.POSIX_SPAWN_DUP2, read, 0), (os.POSIX_SPAWN_OPEN, 2, os.devnull, os.O_WRONLY, 0))
    command = ["/bin/sh", "-c", _CLEANER]
    # Not by `subprocess`, which complains about a program that outlives this one.
    group = os.posix_spawn(command[0], command, os.environ, file_actions=files, setpgroup=0)
    os.close(read)
    return group, write


def scratch_directory() -> Path:
    """Create a temporary directory, which is removed when this process has ended somehow."""
    path = tempfile.mkdtemp(prefix="metastore-proxy-")
    _, pipe = _cleaner()
    os.write(pipe, f"{path}\n".encode())
    return Path(path)


class ChildProcess:
    """A program that can be started again and again, and ends with this process.

    It logs to `<directory>/<name>.log`. Signals from the terminal do not reach it.
    """

    def __init__(self, name: str, directory: Path) -> None:
        self.name = name
        self.log_path = directory / f"{name}.log"
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int | None:
        """The process ID; None while the program does not run."""
        process = self._process
        return None if process is None or process.poll() is not None else process.pid

    def log_tail(self, lines: int = 15) -> str:
        """Return the last lines of the log."""
        text = self.log_path.read_text(encoding="utf-8", errors="replace")
        return "\n".join(text.splitlines()[-lines:])

    def last_error(self) -> str:
        """Return the last error in the log, else its last lines."""
        errors = re.findall(r"(?:FATAL|ERROR|error):? .+", self.log_tail(1000))
        return errors[-1] if errors else self.log_tail()

    def launch(self, command: Sequence[str | Path], variables: Mapping[str, str]) -> None:
        """Start a command. `variables` replace those that configure nodes and PostgreSQL here."""
        inherited = {n: v for n, v in os.environ.items() if not n.startswith(("QW_", "PG"))}
        with self.log_path.open("ab") as log:
            self._process = subprocess.Popen(
                command,
                env={**inherited, **variables},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                process_group=_cleaner()[0],
            )

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal if the program runs."""
        if self._process is not None:
            self._process.send_signal(number)

    async def wait(self, timeout: float) -> int:
        """Wait for the program's end; return its status, 0 when it was never started.

        It is killed after `timeout` seconds, and when the wait is cancelled.
        """
        process = self._process
        if process is None:
            return 0
        try:
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.to_thread(process.wait), timeout)
        finally:
            process.kill()
        return process.wait()


class NodeProcess(ChildProcess):
    """One `metastore-proxy run`, on ports that it keeps over restarts.

    `variables` are added to the environment; `rest_port` is by default a free port.
    """

    def __init__(
        self,
        node_id: str,
        role: Role,
        directory: Path,
        variables: Mapping[str, str],
        rest_port: int = 0,
    ) -> None:
        super().__init__(node_id, directory)
        self.node_id = node_id
        self.role = role
        self.rest_port, self.grpc_port = rest_port or free_port(), free_port()
        self.address = f"{HOST}:{self.grpc_port}"
        self.gossip_address = f"{HOST}:{self.rest_port}"
        self.rest_url = f"http://{self.gossip_address}"
        self.data_dir = Path(variables.get("QW_DATA_DIR", directory / f"{node_id}-data"))
        self._variables = {
            "QW_DATA_DIR": str(self.data_dir),
            "QW_NODE_ID": node_id,
            "QW_LISTEN_ADDRESS": HOST,
            "QW_REST_LISTEN_PORT": str(self.rest_port),
            "QW_GRPC_LISTEN_PORT": str(self.grpc_port),
            **variables,
        }

    def start(self) -> None:
        """Start the process; `wait_status` tells when it serves."""
        if self.pid is None:
            command = [sys.executable, "-m", "proxy", "run", "--service", self.role.value]
            self.launch(command, self._variables)

    async def wait_status(self, status: int, timeout: float = 30.0) -> str:
        """Wait until `/health/readyz` answers with a status; return its body.

        `ProcessError` when the node ends, or after `timeout` seconds.
        """
        answer: tuple[int, str] | None = None
        deadline = time.monotonic() + timeout
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(timeout)) as http:
            while answer is None or answer[0] != status:
                if self.pid is None:
                    raise ProcessError(f"{self.name} has ended: {self.last_error()}")
                if time.monotonic() > deadline:
                    log = self.log_tail()
                    raise ProcessError(f"{self.name} does not answer {status}: {answer}, {log}")
                await asyncio.sleep(0.05)
                with suppress(aiohttp.ClientError, TimeoutError):
                    async with http.get(f"{self.rest_url}/health/readyz") as response:
                        answer = response.status, await response.text()
        return answer[1]

    def kill(self) -> None:
        """End the process at once, as a crash does."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
