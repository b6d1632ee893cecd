"""Tests for the example systemd unit."""

from __future__ import annotations

import subprocess
import sys
from configparser import ConfigParser
from pathlib import Path

import pytest

from proxy.config.model import ProxySettings
from tests.deploy.containers import ROOT
from tests.support.programs import find_program

UNIT = ROOT / "config" / "systemd" / "metastore-proxy.service"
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


@pytest.mark.slow
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    # The program must exist.
    installation = tmp_path / "installation"
    installation.symlink_to(sys.prefix)
    unit = tmp_path / UNIT.name
    unit.write_text(UNIT.read_text().replace("/opt/metastore-proxy", str(installation)))
    command: list[str | Path] = [find_program("systemd-analyze"), "verify", unit]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    # An invalid setting is only a warning. Other warnings may concern the host's own units.
    assert UNIT.name not in result.stdout + result.stderr
