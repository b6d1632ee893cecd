"""The workflows for GitHub: what runs on a push, and what a tag releases."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Final

from ruamel.yaml import YAML

from proxy import __version__
from tests.deploy.containers import ROOT
from tests.deploy.helm import named, template
from tests.support.programs import find_program

WORKFLOWS: Final = ROOT / ".github" / "workflows"
# Says what it was called with, and does nothing.
STUB: Final = '#!/bin/sh\necho "$(basename "$0") $*" >>"$CALLS"\n'


def test_actionlint() -> None:
    found = find_program("actionlint")
    done = subprocess.run([found], cwd=ROOT, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout + done.stderr) == (0, "")


def test_actions_are_pinned() -> None:
    text = "".join(path.read_text() for path in WORKFLOWS.iterdir())
    for action in re.findall(r"uses: (?!\./)(.*)", text):
        assert re.fullmatch(r"[\w/-]+@[0-9a-f]{40} # v[\d.]+", action)


def test_a_tag_releases_image_chart_and_notes(tmp_path: Path) -> None:
    """Each command of the workflow but those that talk to GitHub."""
    checkout = tmp_path / "checkout"
    shutil.copytree(ROOT / "config", checkout / "config")
    (checkout / "proxy").mkdir()
    for name in ("proxy/__init__.py", "CHANGELOG.md"):
        shutil.copy(ROOT / name, checkout / name)
    for name in ("docker", "gh", "helm"):
        stub = tmp_path / name
        stub.write_text(STUB)
        stub.chmod(0o755)
    with (tmp_path / "helm").open("a") as stub:
        stub.write(f'[ "$1" != package ] || exec {find_program("helm")} "$@"\n')
    variables = {
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
        "CALLS": str(tmp_path / "calls"),
        "GITHUB_ENV": str(tmp_path / "variables"),
        "GITHUB_REF_NAME": f"v{__version__}",
        "GITHUB_REPOSITORY_OWNER": "Acme",
    }
    workflow = YAML(typ="safe").load(WORKFLOWS / "release.yml")
    for step in workflow["jobs"]["release"]["steps"]:
        if "run" in step:
            subprocess.run(
                ["bash", "-e", "-c", step["run"]], cwd=checkout, env=variables, check=True
            )
            lines = (tmp_path / "variables").read_text().splitlines()
            variables |= dict(line.split("=", 1) for line in lines)

    image = f"ghcr.io/acme/metastore-proxy:{__version__}"
    calls = (tmp_path / "calls").read_text()
    assert f"--tag {image} --push" in calls
    assert f"helm push metastore-proxy-{__version__}.tgz oci://ghcr.io/acme/charts\n" in calls
    (chart,) = checkout.glob("*.tgz")
    pod = named(template(chart=chart), "Deployment")["spec"]["template"]["spec"]
    assert pod["containers"][0]["image"] == image
    notes = (checkout / "notes.md").read_text()
    assert notes.startswith("\n### Before you upgrade\n")
    assert "\n## " not in notes
