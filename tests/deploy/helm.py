"""What the Helm chart renders to."""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from functools import cache
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML

from tests.deploy.values_schema import CHART
from tests.support.programs import find_program

Manifest = dict[str, Any]


def helm(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    """Run `helm` to its end, with nobody's settings."""
    with tempfile.TemporaryDirectory() as home:
        return subprocess.run(
            [find_program("helm"), *arguments],
            env={"HOME": home, "PATH": os.environ["PATH"]},
            capture_output=True,
            text=True,
            check=False,
            timeout=60,
        )


def template(
    values: Manifest | None = None, *, release: str = "metastore-proxy", chart: Path = CHART
) -> list[Manifest]:
    """Return the objects of a release in the namespace `quickwit`, with values of a file."""
    manifests: list[Manifest] = json.loads(_rendered(json.dumps(values or {}), release, chart))
    return manifests


@cache
def _rendered(values: str, release: str, chart: Path) -> str:
    with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
        file.write(values)
        file.flush()
        arguments = ["--namespace", "quickwit", "--values", file.name]
        done = helm("template", release, chart, *arguments)
    assert done.returncode == 0, done.stderr
    return json.dumps([one for one in YAML(typ="safe").load_all(done.stdout) if one])


def named(manifests: list[Manifest], kind: str, end: str = "") -> Manifest:
    """Return the one object of a kind whose name ends so."""
    (found,) = (
        one for one in manifests if one["kind"] == kind and one["metadata"]["name"].endswith(end)
    )
    return found
