"""Follows `docs/recovery.md` while a real Quickwit ingests, merges and searches."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import shutil
import signal
import sys
import time
from collections.abc import Collection, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from proxy.cli.demo.processes import ChildProcess, free_port
from proxy.restore.split_merge import COMMIT_MARGIN_MICROSECONDS
from proxy.roles import Role
from tests.docs.pages import ROOT, blocks
from tests.quickwit.conftest import QuickwitLauncher, Reporter
from tests.quickwit.test_availability import wait_for_cache_hits
from tests.quickwit.workload import INDEX_CONFIG, INDEX_ID, Phase, Workload, search_numbers
from tests.server.support import search
from tests.support.cluster import DATABASE, Cluster
from tests.support.endpoints import read_metric
from tests.support.kafka import Kafka, java_command
from tests.support.processes import NodeProcess, PostgresPair
from tests.support.quickwit import QuickwitProcess
from tests.support.waiting import until

# Longer than `proxy.max_lag`, and than Quickwit's retries of a publish.
OUTAGE_SECONDS: Final = 20
TIMEOUT_SECONDS: Final = 240
# As in the runbook.
KILL_AFTER_SECONDS: Final = 120
# Merges leave this index alone, so that its splits are mature and the janitor may rewrite them.
ARCHIVE_ID: Final = "archive"
ARCHIVE_CONFIG: Final = INDEX_CONFIG | {
    "index_id": ARCHIVE_ID,
    "indexing_settings": {"commit_timeout_secs": 1, "merge_policy": {"type": "no_merge"}},
}
PROGRAM: Final = (sys.executable, "-m", "proxy")
DAY_SECONDS: Final = 86_400
PUBLISHED_SPLITS: Final = "SELECT array_agg(split_id) FROM splits WHERE split_state = 'Published'"


def runbook_script(text: str) -> str:
    """Return the code block that contains a text. Its copies for other platforms must be equal."""
    page = ROOT / "docs" / "recovery.md"
    (script,) = {block.text for block in blocks(page) if text in block.text}
    return script


class Operator:
    """Runs the commands of the runbook, and those that check its result."""

    def __init__(self, cluster: Cluster, quickwit_binary: Path) -> None:
        self._cluster = cluster
        self._pair = cluster.pair
        self._quickwit_binary = quickwit_binary
        self._old_port = cluster.pair.primary.port
        self.dump = cluster.directory / "old.dump"

    async def run(self, command: Sequence[str | Path], **variables: str) -> str:
        """Run a command that must succeed, and return the end of its output."""
        process = ChildProcess(f"command-{time.monotonic_ns()}", self._cluster.directory)
        process.launch(command, variables)
        assert await process.wait(TIMEOUT_SECONDS) == 0, process.log_tail(40)
        return process.log_tail(100)

    async def run_postgres(self, program: str, *arguments: str | Path) -> None:
        """Run a client program against the primary database."""
        command = [self._pair.binaries / program, f"--dbname={DATABASE}", *arguments]
        await self.run(command, **self._pair.libpq_environment)

    async def value(self, sql: str, *arguments: object) -> object:
        """Query the primary database."""
        return await self._pair.primary.value(sql, *arguments, database=DATABASE)

    async def collect_garbage(self, workload: Workload, split_ids: Collection[str]) -> None:
        """Wait until a merge replaces one of these splits, and have Quickwit delete its file."""
        replaced = """
            SELECT count(*) FROM splits
            WHERE split_id = ANY($1) AND split_state = 'MarkedForDeletion'
                AND update_timestamp < localtimestamp - interval '1 second'
        """
        # Only the workload's index is collected.
        files = self.split_files().intersection(split_ids)
        await until(lambda: self.value(replaced, list(files)), timeout=TIMEOUT_SECONDS)
        # Unlike the janitor, the command has no grace period for the searches in flight.
        async with workload.paused():
            await self.delete_marked_files()
            await self._cluster.wait_caught_up()
        assert files - self.split_files()

    async def delete_marked_files(self) -> None:
        """Run Quickwit's garbage collection on the workload's index."""
        config = self._cluster.directory / "gc.json"
        uri = self._pair.primary_uri(DATABASE)
        settings = {"metastore_uri": uri, "data_dir": str(self._cluster.directory)}
        config.write_text(json.dumps({"version": "0.8", **settings}))
        command = [self._quickwit_binary, "tool", "gc", "--index", INDEX_ID, "--config", config]
        await self.run(command, QW_DISABLE_TELEMETRY="1")

    async def list_orphans(self) -> set[str]:
        """Run the runbook's commands on the workload's index, and return the split IDs."""
        directory = self._cluster.directory
        script = runbook_script("comm -23")
        script = script.replace("aws s3 ls s3://bucket/", "ls -l ").replace("hdfs-logs", INDEX_ID)
        script = f"cd {directory}; PATH={self._pair.binaries}:$PATH\n{script}"
        uri = self._pair.primary_uri(DATABASE)
        output = await self.run(["/bin/sh", "-ec", script], QW_METASTORE_URI=uri)
        return {name.removesuffix(".split") for name in output.split()}

    def split_files(self) -> set[str]:
        """Return the IDs of the splits in the storage of the workload's index."""
        directory = self._cluster.directory / "indexes" / INDEX_ID
        return {path.stem for path in directory.glob("*.split")}

    async def destroy_databases(self) -> None:
        """Lose both servers for good, once the caches have seen the last publish.

        No asynchronous copy has what was published after its last sync. Quickwit publishes every
        second or two here, so a random moment would regularly lose one split.
        """
        await self._pair.primary.stop("fast")
        standby = self._pair.standby
        await standby.wait_until("SELECT pg_last_wal_replay_lsn() >= pg_last_wal_receive_lsn()")
        sql = "SELECT index_uid FROM indexes WHERE index_id = $1"
        index_uid = await standby.value(sql, INDEX_ID, database=DATABASE)
        sql = f"{PUBLISHED_SPLITS} AND index_uid = $1"
        published = set(await standby.value(sql, index_uid, database=DATABASE))

        async def is_cached(node: NodeProcess) -> bool:
            listing = await search(node.address, index_uid)
            return listing.is_cached and set(listing.split_ids) == published

        for node in self._cluster.nodes_with_role(Role.READ_REPLICA):
            await until(partial(is_cached, node))
        await self.delete_servers()

    async def delete_servers(self) -> None:
        """Stop the standby of a stopped primary, and delete the data of both."""
        await self._pair.standby.stop("immediate")
        for server in self._pair.servers:
            await asyncio.to_thread(shutil.rmtree, server.data)

    async def save_caches(self, *options: str) -> Path:
        """Save every replica node's cache, and return the latest file."""
        saved_at = {}
        for node in self._cluster.nodes_with_role(Role.READ_REPLICA):
            path = self._cluster.directory / f"{node.node_id}.sqlite"
            config = self._cluster.directory / f"{node.node_id}.json"
            command = [*PROGRAM, "cache", "save", path, "--config", config, *options]
            output = await self.run(command, QW_DATA_DIR=str(node.data_dir))
            saved_at[path] = output.rpartition("(")[2]
        return max(saved_at, key=saved_at.get)

    async def restore(self, *options: str, loads_dump: bool = False) -> str:
        """Restore the latest cache into a new server, and return the last line of the output."""
        pair = self._pair
        newest = await self.save_caches()
        pair.primary.port = free_port()
        # This runs initdb, so the new server has another system identifier.
        await PostgresPair.initialize(pair)
        await pair.primary.start()
        await pair.create_database(DATABASE)
        if loads_dump:
            await self.run_postgres("pg_restore", self.dump)
        return await self.restore_file(newest, *options)

    async def restore_file(self, path: Path, *options: str) -> str:
        """Plan and run a restore into the primary database, and return the last line of output."""
        uri = self._pair.primary_uri(DATABASE)
        command = [*PROGRAM, "restore", path, *options]
        await self.run(command, QW_METASTORE_URI=uri)
        output = await self.run([*command, "--yes"], QW_METASTORE_URI=uri)
        return output.splitlines()[-1]

    async def rewind_consumer_group(self, kafka: Kafka, index_id: str) -> None:
        """Run the runbook's command for the source `kafka`, whose topic is the index ID."""
        tool = java_command("org.apache.kafka.tools.consumer.group.ConsumerGroupCommand")
        index_uid = await self.value("SELECT index_uid FROM indexes WHERE index_id = $1", index_id)
        script = runbook_script("--reset-offsets")
        for placeholder, value in (
            ("kafka:9092", kafka.address),
            ("TOPIC", index_id),
            ("SOURCE_ID", "kafka"),
            ("INDEX_UID", index_uid),
            ("kafka-consumer-groups.sh", shlex.join(map(str, tool))),
        ):
            script = script.replace(placeholder, value)

        async def prints_offsets() -> bool:
            return index_id in (await self.run(["/bin/sh", "-ec", script])).split()

        await until(prints_offsets, timeout=TIMEOUT_SECONDS)

    async def list_backlog(self, node: QuickwitProcess) -> list[list[str]]:
        """Run the runbook's check, and return the shard IDs of each indexer that it reports."""
        script = runbook_script("developer/debug").replace("localhost:7280", node.rest_url)
        output = await self.run(["/bin/sh", "-ec", script], no_proxy="*")
        return list(json.loads(output).values())

    async def check_ingestion(self, node: QuickwitProcess) -> dict[str, int]:
        """Run the runbook's last step against a node, and return each index's HTTP status."""
        script = runbook_script("-d probe").replace("localhost:7280", node.rest_url)
        output = await self.run(["/bin/sh", "-ec", script], no_proxy="*")
        lines = re.findall(r'(\S+) (\d+) +"num_published_docs": \d+', output)
        return {index_id: int(status) for index_id, status in lines}

    async def move_address(self, *stopped: QuickwitProcess) -> None:
        """Give the new server the old address, while these nodes are stopped."""
        pair = self._pair
        for node in stopped:
            await stop(node)
        await pair.primary.stop()
        pair.primary.port = self._old_port
        await pair.primary.start()
        await pair.clone(pair.standby)
        await pair.standby.start()
        for node in stopped:
            await start(node)

    async def restart_indexer(self, indexer: QuickwitProcess) -> None:
        """Restart an indexer gracefully, once it has published again."""
        now = await self.value("SELECT timezone('UTC', now())")
        sql = "SELECT count(*) FROM splits WHERE publish_timestamp > $1"
        await until(lambda: self.value(sql, now), indexer.log_tail, timeout=TIMEOUT_SECONDS)
        await stop(indexer)
        await start(indexer)

    async def wait_until_retired(self, shard_ids: object) -> None:
        """Wait until Quickwit has retired restored shards that no indexer has.

        That takes a commit timeout. A node that routes to such a shard in the meantime keeps doing
        so, which is why the runbook waits before its last restart.
        """
        are_retired = "SELECT count(*) = 0 FROM shards WHERE shard_id = ANY($1)"
        await until(lambda: self.value(are_retired, shard_ids), timeout=TIMEOUT_SECONDS)

    async def age_dump(self) -> None:
        """Wait until a restore can tell that the dump is older than a current cache."""
        old_at = self.dump.stat().st_mtime + COMMIT_MARGIN_MICROSECONDS / 1e6 + 5
        await asyncio.sleep(old_at - time.time())


async def stop(node: QuickwitProcess) -> None:
    node.send_signal(signal.SIGTERM)
    await node.wait(KILL_AFTER_SECONDS)


async def start(node: QuickwitProcess) -> None:
    node.start()
    await node.wait_ready()


async def is_stale(node: NodeProcess) -> bool:
    return await read_metric(node, "metastore_proxy_cache_lag_seconds") > OUTAGE_SECONDS


async def archived_numbers(searcher: QuickwitProcess) -> set[int]:
    query = {"query": "*", "max_hits": 100}
    response = await searcher.request("POST", f"/api/v1/{ARCHIVE_ID}/search", json=query)
    return {hit["number"] for hit in response["hits"]}


async def until_archived(searcher: QuickwitProcess, expected: set[int]) -> None:
    async def is_expected() -> bool:
        return await archived_numbers(searcher) == expected

    await until(is_expected, lambda: expected, timeout=TIMEOUT_SECONDS)


async def fill_archive(indexer: QuickwitProcess, searcher: QuickwitProcess) -> None:
    """Create a split with document 0, which is ten days old, and one with documents 1 to 3."""
    await indexer.request("POST", "/api/v1/indexes", json=ARCHIVE_CONFIG)
    now = int(time.time())
    for numbers, timestamp in (([0], now - 10 * DAY_SECONDS), ([1, 2, 3], now)):
        body = "\n".join(json.dumps({"number": item, "timestamp": timestamp}) for item in numbers)
        await indexer.request("POST", f"/api/v1/{ARCHIVE_ID}/ingest?commit=force", data=body)
    await until_archived(searcher, {0, 1, 2, 3})


async def delete_archived(node: QuickwitProcess, number: int) -> int:
    query = {"query": f"number:{number}"}
    task = await node.request("POST", f"/api/v1/{ARCHIVE_ID}/delete-tasks", json=query)
    return task["opstamp"]


@pytest.mark.parametrize(
    ("metastore", "target"),
    [("ours", "empty server"), ("ours", "old dump"), ("Quickwit's", "old dump")],
)
async def test_database_is_destroyed_and_restored(
    *,
    cluster: Cluster,
    quickwit: QuickwitLauncher,
    quickwit_binary: Path,
    report: Reporter,
    metastore: str,
    target: str,
) -> None:
    operator = Operator(cluster, quickwit_binary)
    replicas = [cluster.add_replica(), cluster.add_replica()]
    if metastore == "ours":
        cluster.add_metastore()
    else:
        await quickwit.start(cluster, "metastore", metastore_uri=cluster.pair.primary_uri(DATABASE))
    await cluster.start()
    control_plane = await quickwit.start(cluster, "control_plane")
    indexer = await quickwit.start(cluster, "indexer")
    searcher = await quickwit.start_searcher(cluster)
    await fill_archive(indexer, searcher)

    workload = Workload(indexer, searcher, report, allows_duplicates=True)
    async with workload.running():
        async with workload.phase("steady state"):
            await wait_for_cache_hits(replicas)
            await operator.run_postgres("pg_dump", "--format=custom", f"--file={operator.dump}")
            dumped = await operator.value(PUBLISHED_SPLITS)
            first_opstamp = await delete_archived(indexer, 1)
            # The janitor runs its tasks when it starts, and then only rarely.
            janitor = await quickwit.start(cluster, "janitor")
            await until_archived(searcher, {0, 2, 3})
            await operator.collect_garbage(workload, dumped)
            if target == "old dump":
                # This leaves the dump with an open shard that no longer exists.
                await operator.restart_indexer(indexer)
                await operator.age_dump()
            await workload.wait_for_new_documents()

        async with workload.phase("database destroyed"):
            await operator.destroy_databases()
            await until(lambda: is_stale(replicas[0]), timeout=TIMEOUT_SECONDS)

        async with workload.phase("recovery"):
            report(await operator.restore(loads_dump=target == "old dump"))
            restored = await operator.value(PUBLISHED_SPLITS)
            await operator.move_address(control_plane, janitor)
            await operator.restart_indexer(indexer)
            await workload.wait_for_new_documents()

        async with workload.phase("merges, garbage collection, retention and deletes"):
            await operator.collect_garbage(workload, restored)

            assert await archived_numbers(searcher) == {0, 2, 3}
            assert await delete_archived(indexer, 2) > first_opstamp
            retention = {"retention": {"period": "5 days", "schedule": "*/5 * * * * *"}}
            path = f"/api/v1/indexes/{ARCHIVE_ID}"
            await indexer.request("PUT", path, json=ARCHIVE_CONFIG | retention)
            await janitor.kill()
            await quickwit.start(cluster, "janitor")
            await until_archived(searcher, {3})

    # A new searcher has no cached results or footers, so it needs every file.
    await searcher.kill()
    searcher = await quickwit.start_searcher(cluster)
    # Searches fail until it has discovered itself, and has noticed that the old one is gone.
    attempts = Phase()
    result = await until(
        lambda: attempts.record(search_numbers(searcher)),
        lambda: attempts.failures[-1],
        timeout=TIMEOUT_SECONDS,
    )
    assert result.keys() >= workload.acknowledged
    for node in replicas:
        assert not await is_stale(node)
