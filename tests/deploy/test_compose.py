"""`docker-compose.yml`, as Docker Compose itself reads it. That needs no engine."""

from __future__ import annotations

import json
import os
import re
import subprocess
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from proxy.config import load_config
from tests.deploy.containers import IMAGE, ROOT, instructions
from tests.support.programs import find_program

NODES = ["migrate", "metastore", "replica-1", "replica-2", "router"]


@cache
def services() -> dict[str, Any]:
    """Return all services. Nothing is set that the file could take its values from."""
    program = find_program("docker-compose")
    options = ("--env-file", os.devnull, "--profile", "*")
    done = subprocess.run(
        [program, *options, "config", "--format", "json"],
        cwd=ROOT,
        env={},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    found: dict[str, Any] = json.loads(done.stdout)["services"]
    return found


@pytest.mark.parametrize("name", NODES)
def test_a_node_accepts_its_configuration(name: str) -> None:
    service = services()[name]
    role = service["command"][-1].replace("migrate", "metastore")
    config = load_config(IMAGE / "node.yaml", environ=service["environment"], services=[role])
    assert config.warnings == ()
    assert set(config.peer_seeds) <= services().keys()


def test_the_modes_of_a_checkout_do_not_matter() -> None:
    """Nothing of it is mounted: images have copies that every user can read."""
    for service in services().values():
        assert {mount["type"] for mount in service.get("volumes", [])} <= {"volume"}
        assert service["pull_policy"] == "build"
        build = service["build"]
        for line in build.get("dockerfile_inline", "").splitlines():
            if line.startswith("COPY"):
                _, mode, source, _ = line.split()
                assert mode == "--chmod=755"
                assert (Path(build["context"]) / source).exists(), line
    # A directory that it makes has the same mode.
    assert instructions()["COPY"].startswith("--chmod=755 ")


def test_ports_are_open_to_this_machine_alone() -> None:
    ports = [port for service in services().values() for port in service.get("ports", [])]
    assert {port["host_ip"] for port in ports} == {"127.0.0.1"}
    # What the last service tells to open.
    said = re.findall(r"localhost:(\d+)", services()["ready"]["command"][0])
    assert set(said) < {port["published"] for port in ports}
