"""Checks that no documented command exposes a secret or an administrator's privileges."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from typing import Final

import pytest

from tests.docs.pages import PAGES, ROOT, blocks, prose

CONFIG_FILES: Final = [
    path for path in (ROOT / "config").rglob("*") if path.suffix in (".md", ".txt", ".yaml")
]
GUIDES: Final = [*PAGES, *(path for path in CONFIG_FILES if path.suffix == ".md")]
SECRET: Final = re.compile(r"://[^\s/@]*:[^\s/@]*@|password|\$\{?\w*(URI|SECRET|TOKEN)", re.I)
# These arguments end up in a request's URL or in a pod spec.
POD_COMMAND: Final = re.compile(
    r"\bkubectl\b[^\n`|]*?\s(?:exec|run|debug|set env|create (?:job|deployment))\s"
    r"""(?:'[^']*'|"[^"]*"|[^\n`|'"])*"""
)
SAFE_PATH: Final = "SET search_path = pg_catalog, pg_temp;"


def exposed_secrets(text: str) -> Iterator[str]:
    for command in POD_COMMAND.findall(text.replace("\\\n", " ")):
        yield from filter(SECRET.search, shlex.split(command))


@pytest.mark.parametrize(
    "command",
    [
        "kubectl -n a exec -i POD -- env A=b \\\n  READ_ONLY_PASSWORD=secret psql",
        "kubectl run migrate --env=QW_METASTORE_URI=postgresql://user:secret@host/name",
        "kubectl exec POD -- sh -c 'cat | psql\n postgresql://user:secret@host'",
        'Run `kubectl exec POD -- psql "$QW_METASTORE_URI"`.',
    ],
)
def test_secret_in_arguments_is_recognized(command: str) -> None:
    assert list(exposed_secrets(command))


def test_secrets_reach_pods_only_through_standard_input_or_a_secret() -> None:
    for path in (*PAGES, *CONFIG_FILES):
        assert not list(exposed_secrets(path.read_text("utf-8"))), path


def test_kubectl_receives_a_secrets_contents_on_standard_input() -> None:
    """Other users of the machine can read its arguments."""
    files = [*GUIDES, *(ROOT / "config" / "helm").rglob("*.yaml")]
    text = "".join(file.read_text("utf-8") for file in files).replace("\\\n", "")
    commands = re.findall(r"kubectl .*(?:create|patch) secret .*", text)
    assert commands
    assert [command for command in commands if not command.endswith("=/dev/stdin <<'EOF'")] == []


def test_guides_start_pods_only_from_the_charts_templates() -> None:
    """`kubectl run` would lack the security context, volumes and pull secrets."""
    for page in GUIDES:
        for block in blocks(page):
            assert not re.search(r"kubectl( -n \S+)? run\b", block.text), block


def test_queries_for_administrators_resolve_names_only_in_pg_catalog() -> None:
    for page in GUIDES:
        for block in blocks(page):
            if block.language == "sql" and re.search(r"\bpg_", block.text):
                # A comment names the server for the statements that follow.
                for session in filter(None, re.split(r"(?m)^--.*\n", block.text)):
                    assert session.startswith(SAFE_PATH), block
        for snippet in re.findall(r"`(SELECT [^`]*|pg_\w+\(\))`", prose(page)):
            # Queries on Quickwit's tables are for their owner.
            if not re.search(r"FROM (splits|indexes|shards|delete_tasks|kv)\b", snippet):
                assert not re.search(r"(?<![\w.])\w+\(", snippet), f"{page}: {snippet}"


def test_scripts_set_the_search_path_in_every_session() -> None:
    for script in (ROOT / "config" / "postgres").glob("*.sql"):
        for session in re.split(r"(?m)^(?:\\connect .*|RESET ALL;)\n", script.read_text()):
            statements = [line for line in session.splitlines() if re.match(r"\w", line)]
            assert statements[0] == SAFE_PATH, script
