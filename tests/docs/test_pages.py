"""The documentation leads to what exists, and names nothing else."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Collection
from pathlib import Path

import pytest

from proxy.cli.commands import cli
from proxy.config.keys import leaf_keys
from proxy.routing import consistency
from proxy.telemetry.metrics import SERIES
from tests.docs import configuration
from tests.docs.pages import PAGES, ROOT, anchors, links

KEYS = list(leaf_keys())
PATHS = {key.path for key in KEYS}
TARGETS = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)

# What a page may name, by the form of the name: first the keys of the configuration.
NAMES: dict[str, Collection[str]] = {
    r"\bQW_[A-Z_]+": {
        *("QW_CONFIG", "QW_SPLIT_DELETION_GRACE_PERIOD_SECS"),
        *(key.variable for key in KEYS),
    },
    r"`((?:proxy|rest|grpc\.tls|metastore\.postgres)\.[a-z_.]+)\b": {
        *PATHS,
        *(path.rpartition(".")[0] for path in PATHS),
    },
    r"\bx-metastore-[a-z-]+": set(map(str, vars(consistency).values())),
    # Metrics, and an index of earlier versions that may be dropped.
    r"\bmetastore_proxy_\w+": {*SERIES, "metastore_proxy_splits_time_range_idx"},
    r"`metastore-proxy ([a-z-]+)": cli.commands,
    r"(?:^|`)make ([a-z-]+)": TARGETS,
}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_links_lead_to_files_and_headings(page: Path) -> None:
    for link in links(page):
        path, _, anchor = link.partition("#")
        if not path.startswith(("http://", "https://")):
            target = (page.parent / path).resolve() if path else page
            assert target.exists(), link
            assert not anchor or anchor in anchors(target), link


def test_the_first_page_is_short_and_leads_to_all_others() -> None:
    first, *others = PAGES
    found = {link.partition("#")[0] for link in links(first)}
    assert len(first.read_text("utf-8").splitlines()) <= 220
    assert {f"docs/{page.name}" for page in others} <= found


@pytest.mark.parametrize("pattern", NAMES)
def test_names_are_those_of_today(pattern: str) -> None:
    found = {
        name
        for page in PAGES
        for name in re.findall(pattern, page.read_text("utf-8"), re.MULTILINE)
    }
    assert found
    assert found <= set(NAMES[pattern])


def test_what_operators_install_names_keys_of_today() -> None:
    files = [
        path for path in (ROOT / "config").rglob("*.*") if path.suffix in {".md", ".yaml", ".yml"}
    ]
    for path in (ROOT / "docker-compose.yml", *files):
        for pattern in list(NAMES)[:2]:
            assert set(re.findall(pattern, path.read_text("utf-8"))) <= set(NAMES[pattern]), path


def test_paths_in_the_text_exist() -> None:
    for page in PAGES:
        text = page.read_text("utf-8")
        for path in re.findall(r"`((?:config|docs|proxy|tests)/[\w./-]+)`", text):
            assert (ROOT / path).exists(), f"{page.name}: {path}"


def test_the_layers_are_those_that_are_checked() -> None:
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]
    layers = " > ".join(settings["contracts"][0]["layers"]).replace("proxy.", "")
    page = (ROOT / "docs" / "architecture.md").read_text("utf-8")
    assert layers in " ".join(page.split())


def test_the_tables_of_the_configuration_are_up_to_date() -> None:
    text = configuration.PAGE.read_text("utf-8")
    assert text == configuration.updated(), "run python -m tests.docs.configuration"
