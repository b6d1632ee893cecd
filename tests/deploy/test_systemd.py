"""Tests for the example systemd units, and for the commands in their headers."""

from __future__ import annotations

import os
import pwd
import re
import stat
import subprocess
import tempfile
from configparser import ConfigParser
from dataclasses import replace
from pathlib import Path

import pytest

from proxy.config.model import ProxySettings
from tests.deploy.containers import ROOT
from tests.deploy.systemd import HEARTBEAT_UNIT, UNIT, Host, header_blocks
from tests.docs.machine import documentation_sandbox
from tests.docs.pages import blocks
from tests.support.programs import find_program
from tests.support.waiting import until

# Quickwit 0.9.0 gossips about a dead member for this long.
DEAD_MEMBER_SECONDS = 3600
# Its gossip panicked after this many starts of a primary node.
FATAL_START_COUNT = 676


def test_stop_timeout_allows_a_full_drain() -> None:
    unit = ConfigParser()
    unit.read(UNIT)
    assert unit.getint("Service", "TimeoutStopSec") >= ProxySettings().drain_timeout + 15


def test_restart_delay_keeps_four_nodes_below_the_fatal_start_count() -> None:
    unit = ConfigParser()
    unit.read(UNIT)
    delay_seconds = unit.getint("Service", "RestartSec")
    assert 4 * DEAD_MEMBER_SECONDS / delay_seconds < FATAL_START_COUNT


def test_header_has_the_variables_of_the_guide() -> None:
    variable = re.compile(r"\bQW_\w+=\S+")
    guide = [block.text for block in blocks(ROOT / "docs" / "deploy.md")]
    expected = [variable.findall(text) for text in guide if "metastore-proxy run" in text]
    _, replica, router, _ = header_blocks(UNIT)
    assert [variable.findall(replica), variable.findall(router)] == expected


@pytest.mark.parametrize(
    ("command", "error"),
    [("status", "usage: metastore-proxy-as NAME COMMAND"), ("typo status", "typo.env exists")],
)
def test_unknown_node_is_an_error(tmp_path: Path, command: str, error: str) -> None:
    result = Host(tmp_path).run(f"metastore-proxy-as {command}")
    assert result.returncode == 2
    assert error in result.stderr


@pytest.mark.slow
def test_command_has_the_nodes_user_and_none_of_the_callers_variables() -> None:
    other_user = "daemon" if os.getuid() == pwd.getpwnam("nobody").pw_uid else "nobody"
    # Other users cannot enter pytest's directories.
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)
        host = Host(Path(directory), user=other_user)
        host.program.write_text('#!/bin/sh\nid -un; pwd; echo "$@"; env | grep ^QW_\n')
        host.path("/etc/metastore-proxy/replica.env").write_text("QW_NODE_ID='a&b'\n")
        result = host.run("QW_DATA_DIR=/elsewhere metastore-proxy-as replica cache save -")
    if os.getuid() != 0:
        # Only root can change the user, and the command must not run as anyone else.
        assert (result.returncode, result.stdout) == (1, "")
        return
    expected = ["nobody", f"{directory}/var/lib/metastore-proxy", "cache save -", "QW_NODE_ID=a&b"]
    assert result.stdout.splitlines() == expected, result.stderr


@pytest.mark.slow
async def test_headers_start_working_services_and_export_the_cache(tmp_path: Path) -> None:
    guides = [
        block
        for page in ("deploy.md", "postgresql.md", "operate.md")
        for block in blocks(ROOT / "docs" / page)
    ]
    (migrate,) = (block for block in guides if "' metastore-proxy migrate\n" in block.text)
    (users,) = (block for block in guides if "-f config/postgres/roles.sql" in block.text)
    (metastore,) = (block for block in guides if "config/metastore.yaml" in block.text)
    _, replica, router, commands = header_blocks(UNIT)
    (heartbeat,) = header_blocks(HEARTBEAT_UNIT)
    async with documentation_sandbox() as machine:
        # The primary node stands in for Quickwit's metastore, which writes no heartbeat.
        without_heartbeat = f"QW_PROXY_HEARTBEAT_INTERVAL=none {metastore.text}"
        for block in (migrate, users, replace(metastore, text=without_heartbeat)):
            await machine.run(block)
        with Host(tmp_path, localize=machine.localize) as host:
            for script in (heartbeat, replica.replace("//quickwit:", "//quickwit_ro:"), router):
                result = host.run(script)
                assert result.returncode == 0, result.stderr
            await until(lambda: "writing the heartbeat" in host.journal(), host.journal, timeout=60)
            await machine.wait_until_healthy()
            await machine.create_sample_index()

            result = host.run(commands)
            assert result.returncode == 0, result.stderr
            assert "replica-1" in result.stdout
            assert "Exported 1 index and " in result.stderr
            assert host.run("metastore-proxy-as router status").returncode == 0
            assert list(host.path("/var/lib/metastore-proxy/qwdata").rglob("*.sqlite"))

            backup = host.directory / "backup.sqlite"
            assert stat.S_IMODE(backup.stat().st_mode) == 0o600
            assert host.run(commands).returncode != 0, "an earlier export must not be replaced"
            assert "The file is intact" in host.run("metastore-proxy restore backup.sqlite").stdout


@pytest.mark.slow
@pytest.mark.parametrize("name", ["metastore-proxy@replica.service", HEARTBEAT_UNIT.name])
def test_systemd_accepts_the_unit(tmp_path: Path, name: str) -> None:
    unit = Host(tmp_path).path("/etc/systemd/system") / name
    command: list[str | Path] = [find_program("systemd-analyze"), "verify", unit]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    # An invalid setting is only a warning. Other warnings may concern the host's own units.
    assert "metastore-proxy" not in result.stdout + result.stderr


def test_runbook_uses_the_port_of_the_guide() -> None:
    runbook = (ROOT / "config" / "prometheus" / "RUNBOOK.md").read_text("utf-8")
    assert set(re.findall(r"(?:--node |http://)(replica[\w-]*:\d+)", runbook)) == {
        "replica-host:7380"
    }
