"""Child processes and temporary directories that never outlive this process."""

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
from typing import Final, NamedTuple, Protocol

import aiohttp

from proxy.roles import Role

HOST: Final = "127.0.0.1"
PORTS = range(15_000, 32_000)
# Start at a per-process offset, so that concurrent processes do not pick the same port.
_port_offsets: Final = itertools.count(os.getpid() * 997)
# Reads directory names until its pipe closes, which happens even if this process is killed. It then
# terminates its process group and removes the directories, retrying while they are still in use.
_CLEANUP_SCRIPT: Final = """
trap "" HUP INT QUIT TERM
while read -r directory; do set -- "$@" "$directory"; done
kill -QUIT 0; kill -CONT 0
for _ in 1 2 3 4 5 6 7 8 9; do rm -rf "$@" && exit; sleep 0.3; done
"""


class ProcessError(OSError):
    """A child process failed. The message includes the cause from its log."""


def free_port() -> int:
    """Return an unused port.

    It is below the ephemeral range, so no outgoing connection can take it while a server restarts.
    """
    for _ in PORTS:
        port = PORTS[next(_port_offsets) % len(PORTS)]
        with (
            socket.socket() as tcp,
            socket.socket(type=socket.SOCK_DGRAM) as udp,
            suppress(OSError),
        ):
            tcp.bind((HOST, port))
            udp.bind((HOST, port))
            return port
    raise ProcessError(f"no free port on {HOST} between {PORTS.start} and {PORTS.stop}")


class _CleanupShell(NamedTuple):
    process_group: int
    pipe: int


@cache
def _cleanup_shell() -> _CleanupShell:
    """Start the cleanup shell on first use."""
    # Cleanup uses SIGQUIT, PostgreSQL's immediate shutdown, which would make other programs dump
    # core. Shells also start background jobs with SIGQUIT ignored, and children inherit that.
    resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
    signal.signal(signal.SIGQUIT, signal.SIG_DFL)
    read_end, write_end = os.pipe()
    files = (
        (os.POSIX_SPAWN_DUP2, read_end, 0),
        (os.POSIX_SPAWN_OPEN, 2, os.devnull, os.O_WRONLY, 0),
    )
    command = ["/bin/sh", "-c", _CLEANUP_SCRIPT]
    # Avoid `subprocess`, which warns about children that are still running at exit.
    group = os.posix_spawn(command[0], command, os.environ, file_actions=files, setpgroup=0)
    os.close(read_end)
    return _CleanupShell(process_group=group, pipe=write_end)


def scratch_directory() -> Path:
    """Create a temporary directory that is removed when this process exits or is killed."""
    path = tempfile.mkdtemp(prefix="metastore-proxy-")
    os.write(_cleanup_shell().pipe, f"{path}\n".encode())
    return Path(path)


def child_environment(variables: Mapping[str, str]) -> dict[str, str]:
    """Return our environment, with `variables` in place of any `QW_*` and `PG*` variables."""
    inherited = {
        name: value for name, value in os.environ.items() if not name.startswith(("QW_", "PG"))
    }
    return {**inherited, **variables}


class _Process(Protocol):
    """The part of `subprocess.Popen` that `ChildProcess` uses."""

    pid: int

    def poll(self) -> int | None: ...
    def wait(self) -> int: ...
    def send_signal(self, number: signal.Signals, /) -> None: ...
    def kill(self) -> None: ...


class ChildProcess:
    """A restartable child process that is terminated when this process exits.

    It logs to `<directory>/<name>.log` and does not receive signals from the terminal.
    """

    def __init__(self, name: str, directory: Path) -> None:
        self.name = name
        self.log_path = directory / f"{name}.log"
        self._process: _Process | None = None

    @property
    def pid(self) -> int | None:
        """The process ID, or None if the process is not running."""
        process = self._process
        return None if process is None or process.poll() is not None else process.pid

    def log_tail(self, lines: int = 15) -> str:
        """Return the last lines of the log."""
        text = self.log_path.read_text(encoding="utf-8", errors="replace")
        return "\n".join(text.splitlines()[-lines:])

    def last_error(self) -> str:
        """Return the last error in the log, or the end of the log if it has no errors."""
        errors = re.findall(r"(?:FATAL|ERROR|error):? .+", self.log_tail(1000))
        if errors:
            return str(errors[-1])
        return self.log_tail() or "its log is empty"

    def launch(self, command: Sequence[str | Path], variables: Mapping[str, str]) -> None:
        """Start a command with `child_environment(variables)`."""
        with self.log_path.open("ab") as log:
            self._process = subprocess.Popen(
                command,
                env=child_environment(variables),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                process_group=_cleanup_shell().process_group,
            )

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal if the process is running."""
        if self._process is not None:
            self._process.send_signal(number)

    async def wait(self, timeout: float) -> int:
        """Wait for the process to exit and return its status, or 0 if it was never started.

        The process is killed after `timeout` seconds, or if the wait is canceled.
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

    async def wait_for_success(self, description: str, timeout: float) -> None:
        """Wait for a command to finish.

        Raises:
            ProcessError: The command failed, or was killed after `timeout` seconds.
        """
        deadline = time.monotonic() + timeout
        status = await self.wait(timeout)
        if status == 0:
            return
        outcome = f"failed with status {status}"
        if time.monotonic() >= deadline:
            outcome = f"did not finish within {timeout:g} s"
        raise ProcessError(f"{description} {outcome}: {self.last_error()}")


class NodeProcess(ChildProcess):
    """A `metastore-proxy run` process that keeps its ports and `data_dir` across restarts."""

    def __init__(
        self,
        node_id: str,
        role: Role,
        directory: Path,
        variables: Mapping[str, str],
        rest_port: int = 0,
    ) -> None:
        """Choose the node's ports without starting it.

        Args:
            node_id: Node ID, also used to name the log file and the data directory.
            directory: Parent of the log file and the data directory.
            rest_port: HTTP and gossip port, or 0 to pick a free one.
        """
        super().__init__(node_id, directory)
        self.node_id = node_id
        self.role = role
        self.rest_port = rest_port or free_port()
        self.grpc_port = free_port()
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
        """Start the process without waiting for it to become ready."""
        if self.pid is None:
            command = [sys.executable, "-m", "proxy", "run", "--service", self.role.value]
            self.launch(command, self._variables)

    async def wait_status(self, status: int, timeout: float = 30.0) -> str:
        """Wait until `/health/readyz` returns an HTTP status, and return the response body.

        Raises:
            ProcessError: The node exited, or `timeout` seconds elapsed.
        """
        last_response = "no response"
        deadline = time.monotonic() + timeout
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(timeout)) as http:
            while time.monotonic() < deadline:
                if self.pid is None:
                    outcome = f"exited with status {await self.wait(0)}"
                    raise ProcessError(f"{self.name} {outcome}: {self.last_error()}")
                await asyncio.sleep(0.05)
                with suppress(aiohttp.ClientError, TimeoutError):
                    async with http.get(f"{self.rest_url}/health/readyz") as response:
                        body = await response.text()
                    if response.status == status:
                        return body
                    last_response = f"{response.status} {body}"
        raise ProcessError(
            f"{self.name} did not return status {status} ({last_response}): {self.log_tail()}"
        )

    def kill(self) -> None:
        """Kill the process immediately, simulating a crash."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
