"""Checks that the previous release's config keys, metrics, alerts and gRPC API still exist."""

from __future__ import annotations

import re
from typing import Final

from tests.docs.pages import ROOT
from tests.upgrade import interface
from tests.upgrade.releases import PREVIOUS_VERSION, REVISIONS, install, run

# By the last release that had them. That release must have deprecated them.
REMOVED: Final[dict[str, set[str]]] = {}
# The changelog leaves these to Git's history, but their backups must still be restored.
NOT_IN_CHANGELOG: Final = ("0.9.0", "0.8.0", "0.7.0", "0.6.0", "0.5.0")


def test_no_name_is_removed_or_redefined() -> None:
    release = install(PREVIOUS_VERSION)
    previous = set(run(release.python, "-I", interface.__file__, release.source).splitlines())
    assert {"key", "metric", "alert", "rpc", "field", "header"} <= {
        line.split()[0] for line in previous
    }
    missing = {line.partition(": ")[0] for line in previous - set(interface.names(ROOT))}
    assert missing - REMOVED.get(PREVIOUS_VERSION, set()) == set()


def test_every_earlier_release_is_tested() -> None:
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
    _current, *earlier = re.findall(r"^## (\d\S+)", changelog, re.MULTILINE)
    assert list(reversed(REVISIONS)) == [*earlier, *NOT_IN_CHANGELOG]
