"""The examples of `--help` do what they say, on an empty and on a filled database."""

from __future__ import annotations

import asyncio
import os
import pty
import re
import shlex
import shutil
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

from proxy.__main__ import main
from proxy.cli.demo.processes import free_port
from proxy.node.lifecycle import Node
from proxy.roles import Role
from tests.cli.conftest import Run
from tests.support.local import address, fill, local_config, running
from tests.support.plain import wait_copied
from tests.support.postgres import Scratch
from tests.support.processes import PostgresPair
from tests.support.waiting import until

Examples = Callable[..., list[str]]
Execute = Callable[[str], Awaitable[tuple[int, str, str]]]

_EXAMPLE = re.compile(r"^  ((?:\w+=\S+ )*metastore-proxy .+?)(?: {3,}.*)?$", re.MULTILINE)
# Who answered a call.
_ORIGIN = re.compile(r"served by \w+-1, route \w+, lag ([\d.]+ s|unknown)\n$")


@pytest.fixture
def examples(capsys: pytest.CaptureFixture[str]) -> Examples:
    """Return the examples in the help of a subcommand, without comments."""

    def read(*command: str) -> list[str]:
        with pytest.raises(SystemExit):
            main([*command, "--help"])
        found = _EXAMPLE.findall(capsys.readouterr().out)
        # Not everybody has `jq`.
        return found if shutil.which("jq") else [line.partition(" | jq")[0] for line in found]

    return read


@pytest.fixture
def execute(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Execute:
    """Run a line of shell in a directory of its own; return its status, output and errors."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")

    async def execute_line(line: str) -> tuple[int, str, str]:
        first, *arguments = shlex.split(line)
        if first == "metastore-proxy" and not {"|", ">"} & {*arguments}:
            # What needs no shell takes a tenth of the time in this process.
            return await run(*arguments)
        shell = await asyncio.create_subprocess_shell(line, stdout=PIPE, stderr=PIPE)
        out, err = await shell.communicate()
        assert shell.returncode is not None
        return shell.returncode, out.decode(), err.decode()

    return execute_line


def test_the_help_of_the_whole_names_every_subcommand(examples: Examples) -> None:
    shown = {shlex.split(line)[1] for line in examples()}
    assert shown == {"run", "migrate", "check-config", "call", "status", "demo"}


@pytest.fixture
async def replica(
    migrated_database: Scratch, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Node]:
    """A replica's node; that of the primary is where the commands look for a node."""
    config = local_config("metastore-1", Role.METASTORE, migrated_database)
    async with running(config) as primary:
        config = local_config("replica-1", Role.READ_REPLICA, migrated_database, primary)
        async with running(config) as replica:
            monkeypatch.setenv("QW_GRPC_LISTEN_PORT", str(primary.grpc.port))
            monkeypatch.setenv("QW_REST_LISTEN_PORT", str(primary.http.port))
            yield replica


async def test_calls(pg: PostgresPair, replica: Node, examples: Examples, execute: Execute) -> None:
    for is_filled in (False, True):
        if is_filled:
            await fill(replica)
            await pg.wait_caught_up()
            await wait_copied(address(replica))
        for line in examples("call"):
            status, out, err = await execute(line.replace("replica:7381", address(replica)))
            is_missing = "--index hdfs-logs" in line and not is_filled
            assert status == int(is_missing and "|" not in line), (line, err)
            assert is_missing is err.startswith("metastore-proxy: index `hdfs-logs` not found;")
            assert _ORIGIN.search(err), err
            assert err.count("\n") == 1
            assert bool(out) is (is_filled and "--since" not in line) or "Delete" in line

    # On a terminal.
    assert await show("metastore-proxy call ListSplits --index hdfs-logs --state Staged") == [
        "SPLIT    STATE          DOCS        BYTES  FROM (UTC)        TO (UTC)          INDEX",
        "split-2  Staged          200        2,000  2023-11-14 22:15  2023-11-14 22:16  hdfs-logs",
        "1 found, served by replica-1, route replica, lag",
    ]


async def show(line: str) -> list[str]:
    """Return what a command writes to a terminal, without the lag."""
    terminal, end = pty.openpty()
    shell = await asyncio.create_subprocess_shell(line, stdout=end, stderr=end)
    os.close(end)
    await shell.wait()
    written = os.read(terminal, 4096).decode()
    os.close(terminal)
    return re.sub(r"lag .* s(?=\r)|lag unknown", "lag", written).split("\r\n")[:-1]


async def test_the_status(replica: Node, examples: Examples, execute: Execute) -> None:
    for line in examples("status"):
        own = line.replace("replica-1:7280", f"127.0.0.1:{replica.http.port}")

        async def is_well(line: str = own) -> bool:
            return (await execute(line))[0] == 0

        if "--watch" not in line:  # which has a test of its own
            # A node makes its status anew each second.
            await until(is_well)


async def test_the_schema_and_nodes(
    tmp_path: Path,
    fresh_database: Scratch,
    examples: Examples,
    execute: Execute,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    primary, standby = fresh_database.primary_uri, fresh_database.standby_uri
    (tmp_path / "node.yaml").write_text(
        f"version: 0.8\nmetastore_uri: {primary}\nmetastore_read_replica_uri: {standby}\n"
        "listen_address: 127.0.0.1\nproxy: {shutdown_delay: 0ms}\n"
    )
    monkeypatch.setenv("QW_REST_LISTEN_PORT", str(free_port()))
    monkeypatch.setenv("QW_GRPC_LISTEN_PORT", str(free_port()))

    def own(line: str) -> str:
        return re.sub(r"postgresql://\w+:password@primary/quickwit", primary, line)

    for line in examples("check-config"):
        assert (await execute(line))[0] == 0
    for has_schema in (False, True):
        for line in examples("migrate"):
            status, _, err = await execute(own(line))
            assert status == int("--check" in line and not has_schema), err

    async def is_ready() -> bool:
        return (await execute("metastore-proxy-health"))[0] == 0

    for line in examples("run"):
        shell = await asyncio.create_subprocess_shell(f"exec env {own(line)}", stderr=PIPE)
        try:
            await until(is_ready)
        finally:
            shell.terminate()
            _, log = await shell.communicate()
        assert shell.returncode == 0, log
