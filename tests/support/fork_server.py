"""Runs `metastore-proxy` commands in forks of a process that has already imported the node.

Imports take most of a node's startup time, and the tests start hundreds of nodes. The test process
cannot fork them itself, because gRPC does not survive a fork once it has started its threads.
"""

from __future__ import annotations

import importlib
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from tests.support.optional import present

_ROOT = Path(__file__).resolve().parents[2]


class ForkServer:
    """The server process. It kills its children when this process closes it or is killed."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._process = subprocess.Popen(
            [sys.executable, "-m", __name__],
            cwd=_ROOT,
            env={"GRPC_VERBOSITY": "NONE", **os.environ},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.communicate()

    def start(
        self, arguments: Sequence[str], environment: Mapping[str, str], log_path: Path
    ) -> ForkedProcess:
        """Start the equivalent of `python -m proxy`, appending its output to a file."""
        log_path.touch()
        pid = self._call(arguments=arguments, environment=environment, log_path=str(log_path))
        return ForkedProcess(self, pid)

    def reap(self, pid: int) -> int | None:
        """Return a child's exit status, only once, or None if it is still running."""
        return self._call(reap=pid)

    def _call(self, **request: object) -> Any:
        with self._lock:
            print(json.dumps(request), file=self._process.stdin, flush=True)
            response = present(self._process.stdout).readline()
        assert response, "the fork server has exited"
        return json.loads(response)


class ForkedProcess:
    """A child of the server, with the methods of `subprocess.Popen` that `ChildProcess` uses."""

    def __init__(self, server: ForkServer, pid: int) -> None:
        self.pid = pid
        self._server = server
        self._status: int | None = None
        self._lock = threading.Lock()

    def poll(self) -> int | None:
        with self._lock:
            if self._status is None:
                self._status = self._server.reap(self.pid)
            return self._status

    def wait(self) -> int:
        while (status := self.poll()) is None:
            time.sleep(0.005)
        return status

    def send_signal(self, number: signal.Signals) -> None:
        with self._lock:
            # The process ID remains valid until the child has been reaped.
            if self._status is None:
                os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def _serve() -> dict[str, Any]:
    """Handle requests from standard input. Returns only in a child, with its request."""
    while True:
        line = sys.stdin.readline()
        if not line:
            # The test process is gone. The process group consists of the server and its children.
            os.killpg(0, signal.SIGKILL)
        request = json.loads(line)
        if "reap" in request:
            pid, status = os.waitpid(request["reap"], os.WNOHANG)
            response = os.waitstatus_to_exitcode(status) if pid else None
        elif (response := os.fork()) == 0:
            return request
        print(json.dumps(response), flush=True)  # noqa: T201


def _main() -> int:
    from proxy.__main__ import main

    importlib.import_module("proxy.cli.run")
    request = _serve()
    with open(os.devnull, "rb") as empty, open(request["log_path"], "ab") as log:
        os.dup2(empty.fileno(), sys.stdin.fileno())
        os.dup2(log.fileno(), sys.stdout.fileno())
        os.dup2(log.fileno(), sys.stderr.fileno())
    os.environ.clear()
    os.environ.update(request["environment"])
    return main(request["arguments"])


if __name__ == "__main__":
    sys.exit(_main())
