"""`metastore-proxy call` and `status` against nodes."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest
from msgspec.structs import asdict, replace

from proxy.node.lifecycle import Node
from proxy.roles import Role
from tests.cli.conftest import Run
from tests.support.certificates import Authority, tls_settings
from tests.support.documents import index_config
from tests.support.local import local_config, running
from tests.support.postgres import Scratch


@pytest.fixture
async def metastore(migrated_database: Scratch) -> AsyncIterator[Node]:
    async with running(local_config("metastore-1", Role.METASTORE, migrated_database)) as node:
        yield node


async def test_a_call_is_made_and_answered_in_words_for_people(metastore: Node, run: Run) -> None:
    target = ("--node", f"127.0.0.1:{metastore.grpc.port}")
    request = json.dumps({"index_config_json": index_config("hdfs-logs")})
    status, out, err = await run("call", "CreateIndex", request, *target, "--allow-writes")
    assert status == 0, err
    assert "served by metastore-1, route primary, lag " in err
    created = json.loads(out)
    assert created["index_metadata_json"]["index_config"]["index_id"] == "hdfs-logs"
    uid = created["index_uid"]
    assert uid == created["index_metadata_json"]["index_uid"]

    # Compressed documents are shown as well.
    _, out, _ = await run("call", "ListIndexesMetadata", *target)
    assert json.loads(out)["index_config"]["index_id"] == "hdfs-logs"

    query = {"index_uid": uid, "query_ast": {"type": "match_all"}}
    status, out, err = await run(
        "call", "CreateDeleteTask", json.dumps(query), *target, "--allow-writes"
    )
    assert status == 0, err
    assert json.loads(out)["delete_query"]["query_ast"] == {"type": "match_all"}

    # What is shown can be given back.
    deleted = await run(
        "call", "DeleteIndex", json.dumps({"index_uid": uid}), *target, "--allow-writes"
    )
    assert deleted[0] == 0, deleted
    status, out, err = await run("call", "IndexMetadata", "--index", "hdfs-logs", *target)
    assert (status, out) == (1, "")
    assert err.startswith("metastore-proxy: index `hdfs-logs` not found; served by metastore-1, ")


async def test_a_wrong_port_ends_in_one_line_that_says_what_to_do(
    metastore: Node, run: Run
) -> None:
    for command, port, words in (
        (("call", "ListSplits"), metastore.http.port, "this is its HTTP port; name the gRPC port"),
        (("call", "ListSplits"), 1, "connection refused; see that a node runs there, and that"),
        (("status",), metastore.grpc.port, "the answer is not HTTP; see that a node runs there"),
    ):
        status, out, err = await run(*command, "--node", f"127.0.0.1:{port}")
        assert (status, out, err.count("\n")) == (1, "", 1)
        assert words in err


async def test_the_configuration_names_the_node_and_who_speaks_tls(
    tmp_path: Path, run: Run
) -> None:
    """Ask a router whose backends are not there, with TLS on one side or on both."""
    authority = Authority(tmp_path)
    tls = tls_settings(authority.issue("node"), authority.ca)
    section = {"tls": {**asdict(tls), "cert_poll_interval": "5m"}}
    plain = local_config("router-1", Role.ROUTER, primary=("127.0.0.1:1",), gossip=False)
    encrypted = replace(plain, rest_tls=tls, grpc=replace(plain.grpc, tls=tls))
    for config, asked, words in (
        (plain, section, "it speaks no TLS, and "),
        (encrypted, {}, "it closed the connection; if it speaks TLS, set"),
        (encrypted, section, ""),
    ):
        async with running(config, is_ready=False) as node:
            rest, port = {"listen_port": node.http.port, **asked}, node.grpc.port
            document = {"version": 0.8, "rest": rest, "grpc": asked, "grpc_listen_port": port}
            (tmp_path / "node.json").write_text(json.dumps(document))
            for command in (["status"], ["call", "ListIndexTemplates"]):
                status, out, err = await run(*command, "--config", f"{tmp_path}/node.json")
                assert (status, words in err) == (1, True), err
                shows_page = out.startswith("router-1 (metastore_router ") and "127.0.0.1:1" in out
                assert shows_page is (command == ["status"] and not words)


async def test_a_watch_goes_on_while_the_node_is_away() -> None:
    command = [sys.executable, "-m", "proxy", "status", "--watch", "--node", "127.0.0.1:1"]
    process = await asyncio.create_subprocess_exec(
        *command, stdout=subprocess.PIPE, env=os.environ | {"PYTHONUNBUFFERED": "1"}
    )
    assert process.stdout is not None
    try:
        line = await asyncio.wait_for(process.stdout.readline(), 30)
        assert b"no status from 127.0.0.1:1: " in line
        assert process.returncode is None
    finally:
        with suppress(ProcessLookupError):
            process.terminate()
        await process.wait()
