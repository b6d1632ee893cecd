"""Runs the guides' commands for the sync indexes, with a local shell in place of the pod's."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Final

from proxy.cli.demo.processes import child_environment
from proxy.roles import Role
from tests.docs.pages import ROOT, blocks, installation_commands
from tests.support.cluster import Cluster, cluster_with_postgres
from tests.support.endpoints import wait_for_text
from tests.support.postgres import ScratchDatabase
from tests.support.processes import NodeProcess

INDEXES: Final = [
    "metastore_proxy_splits_staged_idx",
    "metastore_proxy_splits_update_timestamp_idx",
]
LIST_RELATIONS: Final = (
    "SELECT ARRAY(SELECT relname::text FROM pg_class"
    " WHERE relnamespace = 'public'::regnamespace ORDER BY 1)"
)
# Only the pod's shell has the URI, so the user's own shell must not expand the variable.
KUBECTL: Final = """
kubectl() {
    while [ "$1" != -- ]; do shift; done
    shift
    QW_METASTORE_READ_REPLICA_URI=$POD_URI "$@"
}
"""


def find_command() -> str:
    (command,) = (command for command in installation_commands() if "proxy migrate" in command)
    return command


def start_replica(cluster: Cluster, database: str) -> NodeProcess:
    standby = f"127.0.0.1:{cluster.pair.standby.port}"
    uri = cluster.pair.primary_uri(database).replace("@", f"@{standby},")
    node = cluster.add("replica", Role.READ_REPLICA, proxy={"gossip": False})
    node.variables["QW_METASTORE_READ_REPLICA_URI"] = uri
    node.start()
    return node


async def run_in_pod(node: NodeProcess) -> subprocess.CompletedProcess[str]:
    environment = child_environment(node.variables)
    environment["POD_URI"] = environment.pop("QW_METASTORE_READ_REPLICA_URI")
    return await run_script(KUBECTL + find_command(), environment)


async def run_on_host(database: ScratchDatabase) -> subprocess.CompletedProcess[str]:
    guide = blocks(ROOT / "docs" / "deploy.md")
    (script,) = (block.text for block in guide if "metastore-proxy migrate" in block.text)
    script = re.sub(r"'postgresql://\S+'", shlex.quote(database.primary_uri), script)
    return await run_script(script, child_environment({}))


async def run_script(script: str, environment: dict[str, str]) -> subprocess.CompletedProcess[str]:
    environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    command = ["sh", "-c", script]
    return await asyncio.to_thread(
        subprocess.run, command, env=environment, capture_output=True, text=True, timeout=60
    )


async def test_command_creates_the_indexes_through_the_pods_uri(
    migrated_database: ScratchDatabase, tmp_path: Path
) -> None:
    pair = migrated_database.pair
    await migrated_database.execute(f"DROP INDEX {', '.join(INDEXES)}")
    await pair.wait_caught_up()
    before = await migrated_database.value(LIST_RELATIONS)
    async with cluster_with_postgres(pair, tmp_path) as cluster:
        node = start_replica(cluster, migrated_database.name)
        await node.wait_started()
        result = await run_in_pod(node)
    assert result.returncode == 0, result
    assert "deferred migrations: applied" in result.stdout
    assert pair.password not in result.stdout + result.stderr
    assert await migrated_database.value(LIST_RELATIONS) == sorted(before + INDEXES)


async def test_command_changes_nothing_in_another_applications_database(
    fresh_database: ScratchDatabase, tmp_path: Path
) -> None:
    await fresh_database.execute("CREATE TABLE invoices (id int)")
    async with cluster_with_postgres(fresh_database.pair, tmp_path) as cluster:
        node = start_replica(cluster, fresh_database.name)
        await node.wait_status(503)
        await wait_for_text(node, "/status.json", "schema_incomplete")
        result = await run_in_pod(node)
    assert result.returncode == 1, result
    assert "tables were never created" in result.stderr
    assert await fresh_database.value(LIST_RELATIONS) == ["invoices"]


async def test_command_for_hosts_creates_the_indexes(migrated_database: ScratchDatabase) -> None:
    await migrated_database.execute(f"DROP INDEX {', '.join(INDEXES)}")
    before = await migrated_database.value(LIST_RELATIONS)
    result = await run_on_host(migrated_database)
    assert result.returncode == 0, result
    assert result.stdout.endswith("deferred migrations: applied\n")
    assert await migrated_database.value(LIST_RELATIONS) == sorted(before + INDEXES)


async def test_command_for_hosts_changes_nothing_in_another_applications_database(
    fresh_database: ScratchDatabase,
) -> None:
    await fresh_database.execute("CREATE TABLE invoices (id int)")
    result = await run_on_host(fresh_database)
    assert result.returncode == 1, result
    assert "tables were never created" in result.stderr
    assert await fresh_database.value(LIST_RELATIONS) == ["invoices"]
