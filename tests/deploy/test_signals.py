"""Containers end when they are told to."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from tests.deploy.containers import entrypoint, launcher

pytestmark = pytest.mark.slow

# A process of a PID namespace is PID 1 there, and as deaf as that of a container.
CONTAINER = ("unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child")


@pytest.mark.skipif(not launcher(), reason="this machine allows no namespaces")
@pytest.mark.parametrize("command", ["run", "migrate"])
@pytest.mark.parametrize("after", [0, 0.05, 0.3, 1])
def test_pid_1_ends_by_sigterm_whenever_it_comes(command: str, after: float) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent_database:
        port = silent_database.getsockname()[1]
        variables = {
            "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin",
            "QW_METASTORE_URI": f"postgresql://quickwit@127.0.0.1:{port}/quickwit",
            "QW_REST_LISTEN_PORT": "0",
        }
        process = subprocess.Popen([*CONTAINER, *entrypoint(), command], env=variables)
        try:
            deadline = time.monotonic() + 10
            while not (pids := [one.pid for one in psutil.Process(process.pid).children()]):
                assert time.monotonic() < deadline
            while "unshare" in psutil.Process(pids[0]).name():
                assert time.monotonic() < deadline
            time.sleep(after)
            os.kill(pids[0], signal.SIGTERM)
            assert process.wait(5) in {0, 143}
        finally:
            process.kill()
            process.wait()
