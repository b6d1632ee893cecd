"""The machine of a reader who follows the documentation, with a PostgreSQL pair and a checkout.

Commands and programs run as printed, but for what belongs to the reader: the databases on the hosts
`primary` and `replica` are on this machine, and free ports stand in for 7280 and so on.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

import aiohttp
import msgspec

from proxy.cli.demo.processes import ChildProcess, free_port
from proxy.status.model import Status
from tests.docs.pages import ROOT, Block
from tests.support.local import fill
from tests.support.plain import wait_copied
from tests.support.processes import PostgresPair
from tests.support.programs import find_program
from tests.support.waiting import until

# `run` goes on in the background, as it does in a terminal of its own.
_PROGRAM: Final = """#!/bin/sh
[ "$1" = run ] || exec {python} -m proxy "$@"
{python} -m proxy "$@" >>{directory}/nodes.log 2>&1 </dev/null &
echo $! >>{directory}/nodes
"""
_TIMEOUT: Final = 60.0


class Machine:
    """Runs blocks of the documentation, each once."""

    def __init__(self, pair: PostgresPair) -> None:
        self._pair = pair
        self._directory = pair.directory
        self._checkout = pair.directory / "checkout"
        self._ports: dict[str, int] = {}
        self._has_run: set[Block] = set()

    def localize(self, text: str) -> str:
        """Return a text of the documentation with the hosts and ports of this machine."""
        text = text.replace("primary:5432", f"127.0.0.1:{self._pair.primary.port}")
        text = text.replace("replica:5432", f"127.0.0.1:{self._pair.standby.port}")
        return re.sub(r"\b7[2-4]8[01]\b", lambda match: str(self._port(match[0])), text)

    def _port(self, printed: str) -> int:
        """Return the port for a printed one. A node's gRPC port is that of HTTP plus 1."""
        if printed not in self._ports:
            http, grpc = free_port(), free_port()
            while grpc != http + 1:
                http, grpc = grpc, free_port()
            self._ports |= {f"{printed[:3]}0": http, f"{printed[:3]}1": grpc}
        return self._ports[printed]

    def check_out(self) -> None:
        """Make a checkout with an installation."""
        programs = self._checkout / ".venv" / "bin"
        programs.mkdir(parents=True)
        program = programs / "metastore-proxy"
        program.write_text(_PROGRAM.format(python=sys.executable, directory=self._directory))
        program.chmod(0o755)
        shutil.copytree(ROOT / "config", self._checkout / "config")
        for file in (self._checkout / "config").glob("*.yaml"):
            file.write_text(self.localize(file.read_text()))

    async def run(self, block: Block) -> None:
        """Run a block, unless it has run. `AssertionError`, with what it wrote, if it fails."""
        if block in self._has_run:
            return
        self._has_run.add(block)
        file = self._checkout / f"block-{len(self._has_run)}"
        file.write_text(self.localize(block.text))
        command = [sys.executable] if block.language == "python" else ["bash", "-eu"]
        programs = [self._checkout / ".venv" / "bin", self._pair.binaries]
        if "helm " in block.text:
            programs.append(find_program("helm").parent)
        environment = {
            "PATH": ":".join([*map(str, programs), os.environ["PATH"]]),
            "PYTHONPATH": str(ROOT),
            "PGPASSWORD": self._pair.password,
        }
        process = ChildProcess(file.name, self._directory)
        process.launch(["env", "-C", self._checkout, *command, file], environment)
        status = await process.wait(_TIMEOUT)
        assert status == 0, f"{file.read_text()}\n{process.log_tail()}"

    async def wait_until_all_is_well(self) -> None:
        """Wait until the status page of every node that the documentation has finds no problem."""
        ports = [port for printed, port in self._ports.items() if printed.endswith("0")]

        async def is_well() -> bool:
            for port in ports:
                try:
                    async with http.get(f"http://127.0.0.1:{port}/status.json") as response:
                        status = msgspec.json.decode(await response.read(), type=Status)
                except aiohttp.ClientConnectionError:
                    return False
                if status.diagnostics:
                    return False
            return True

        async with aiohttp.ClientSession() as http:
            await until(is_well, (self._directory / "nodes.log").read_text, timeout=_TIMEOUT)

    async def fill(self) -> None:
        """Create the index `hdfs-logs`, with splits."""
        await fill(self.localize("localhost:7281"))
        await self._pair.wait_caught_up()
        await wait_copied(self.localize("localhost:7381"))

    def kill_nodes(self) -> None:
        """End all nodes at once."""
        with suppress(FileNotFoundError):
            for pid in (self._directory / "nodes").read_text().split():
                with suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)


@asynccontextmanager
async def reader_machine() -> AsyncIterator[Machine]:
    """Lend a machine whose database has the user `quickwit` with the password `secret`."""
    async with PostgresPair() as pair:
        await pair.primary.execute("CREATE ROLE quickwit LOGIN PASSWORD 'secret'")
        await pair.primary.execute("CREATE DATABASE quickwit OWNER quickwit")
        await pair.wait_caught_up()
        machine = Machine(pair)
        machine.check_out()
        try:
            yield machine
        finally:
            machine.kill_nodes()
