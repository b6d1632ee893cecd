"""Checks that the previous release's config keys, metrics, alerts and gRPC API still exist."""

from __future__ import annotations

import re
from typing import Final

from tests.docs.pages import ROOT
from tests.upgrade import interface
from tests.upgrade.releases import PREVIOUS_VERSION, REVISIONS, install_previous, run

# By the last release that had them. That release must have deprecated them.
REMOVED: Final[dict[str, set[str]]] = {}


def test_no_name_is_removed_or_redefined() -> None:
    release = install_previous()
    previous = set(run(release.python, "-I", interface.__file__, release.source).splitlines())
    assert {"key", "metric", "alert", "rpc", "field", "header"} <= {
        line.split()[0] for line in previous
    }
    missing = {line.partition(": ")[0] for line in previous - set(interface.names(ROOT))}
    assert missing - REMOVED.get(PREVIOUS_VERSION, set()) == set()


def test_the_tests_start_from_the_previous_release() -> None:
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
    _, earlier_releases = changelog.split("## Earlier releases")
    assert re.findall(r"\d+\.\d+\.\d+", earlier_releases)[0] == next(iter(REVISIONS))
