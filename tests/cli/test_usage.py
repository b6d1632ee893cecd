"""What the command line teaches, and how it refuses: in one line that says what to do."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from proxy import errors
from proxy.__main__ import main
from proxy.cli.problems import explain
from proxy.config import ConfigError
from proxy.tls import TlsError

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ([], "metastore-proxy: the following arguments are required: COMMAND; see"),
        (["staus"], "invalid choice: 'staus'"),
        (["run", "--conifg", "x"], "unrecognized arguments: --conifg x; see"),
        (["call"], "arguments are required: RPC; see `metastore-proxy call --help`"),
        (["run", "pg://u:hunter2@h/d"], "unrecognized arguments: pg://u:***redacted***@h/d"),
        (["run", "--config", "missing.yaml"], "`missing.yaml`: No such file or directory"),
        (["run", "--service", "searcher"], "has no service that runs here: run this node"),
        (["migrate"], "requires `metastore_uri` to be set, such as"),
        (["call", "Nope"], "'Nope' is no RPC: "),
        (["call", "ListSplit"], "'ListSplit' is no RPC: did you mean ListSplits?"),
        (["call", "list-indexes"], "did you mean ListIndexesMetadata?"),
        (["call", "list-delete-tasks"], "ListDeleteTasks needs an index: name it with --index"),
        (["call", "DeleteIndex"], "is a write: repeat the command with --allow-writes"),
        (["call", "IndexMetadata", "{"], "the request is no IndexMetadataRequest: Input data was"),
        (["call", "IndexMetadata", "--tag", "a:1"], "IndexMetadata lists no splits: it takes"),
        (["call", "ListIndexTemplates", "--index", "a"], "ListIndexTemplates takes no --index"),
        (["call", "IndexMetadata", "--json", '{"nope": 1}'], "no field `nope` in it, only inde"),
        (["call", "IndexMetadata", "[]", "--json", '{"b": 1}'], 'unrecognized arguments: {"b"'),
        (["call", "ListMetricsSplits", "--tag", "a:1"], "takes no --tag: write `tag_service` into"),
        (["call", "ListSplits", "--since", "noon"], "'noon' is no time: write it as 2026-12-31, "),
        (["call", "ListSplits", "--node", "nonsense"], "--node: 'nonsense' is not an address"),
        (["status", "--node", "nonsense"], "--node: 'nonsense' is not an address"),
    ],
)
def test_a_wrong_use_is_refused_in_one_line(
    arguments: list[str], expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    try:
        status = main(arguments)
    except SystemExit as error:
        status = int(error.code or 0)
    said = capsys.readouterr().err
    assert status == 2
    assert said.startswith("metastore-proxy")
    assert expected in said
    assert said.count("\n") == 1


@pytest.mark.parametrize(
    ("error", "status", "advice"),
    [
        (ConfigError("a", "b"), 2, "2 problems\n  - a\n  - b"),
        (TlsError("cannot read x"), 2, "cannot read x"),
        (errors.Connection("cannot connect"), 1, "see that the database runs"),
        (errors.Timeout("no answer"), 1, "a longer --timeout"),
        (errors.InvalidArgument("bad"), 1, "`metastore-proxy call --help`"),
        (errors.Internal("a", "b"), 1, "a"),
        (OSError("address in use"), 1, "address in use"),
    ],
)
def test_an_error_ends_with_what_to_do(error: Exception, status: int, advice: str) -> None:
    problem = explain(error)
    assert problem is not None
    assert (problem.status, advice in problem.text) == (status, True)
    # A defect of the program is no problem of its user.
    assert explain(KeyError("x")) is None


def test_as_a_process_it_prints_the_configuration_and_nothing_after_a_closed_pipe() -> None:
    command = [sys.executable, "-m", "proxy", "check-config", "--service", "metastore"]
    environ = os.environ | {"QW_METASTORE_URI": "postgresql://u:hunter2@db/quickwit"}
    shown = subprocess.run(command, env=environ, capture_output=True, text=True, check=True)
    assert 'metastore_uri: "postgresql://u:***redacted***@db/quickwit"' in shown.stdout
    assert "hunter2" not in shown.stdout + shown.stderr
    reader, writer = os.pipe()
    os.close(reader)
    try:
        cut = subprocess.run(
            command, env=environ, stdout=writer, stderr=subprocess.PIPE, check=False
        )
    finally:
        os.close(writer)
    assert (cut.returncode, cut.stderr) == (1, b"")


def test_an_old_python_is_refused_in_one_line_before_anything_is_installed(tmp_path: Path) -> None:
    old = tmp_path / "python3"
    code = "import sys; sys.version_info = (3, 10, 0); "
    old.write_text(f'#!/bin/sh\nexec {sys.executable} -c "{code}$2"\n')
    old.chmod(0o755)
    commands = [
        ["make", "--no-print-directory", name, f"PYTHON={old}", f"VENV={tmp_path}/venv"]
        for name in ("demo", "test")
    ]
    for command in commands:
        run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
        assert "needs Python 3.11 or newer" in run.stderr
        assert (run.returncode > 0, run.stdout, run.stderr.count("\n")) == (True, "", 1)
    assert not (tmp_path / "venv").exists()
