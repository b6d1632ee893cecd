"""The guided tour: reads go on while nodes are killed, and then the databases."""

from __future__ import annotations

import asyncio
import json
import signal
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any, Final

from proxy.cli.demo.postgres import PostgresPair
from proxy.cli.demo.processes import NodeProcess, ProcessError
from proxy.client import MetastoreClient, MetastoreError, NotFound
from proxy.ids import new_ulid
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.roles import Role
from proxy.routing.consistency import CACHE

DATABASE: Final = "quickwit"
INDEX: Final = "hdfs-logs"
SPLITS: Final = 1_000
# Seconds that the nodes have to take over from each other.
PATIENCE: Final = 30
_INDEX_CONFIG: Final = {
    "version": "0.9",
    "index_id": INDEX,
    "index_uri": f"s3://demo/{INDEX}",
    "doc_mapping": {
        "field_mappings": [
            {"name": "timestamp", "type": "datetime", "fast": True},
            {"name": "tenant_id", "type": "u64"},
            {"name": "body", "type": "text"},
        ],
        "timestamp_field": "timestamp",
        "tag_fields": ["tenant_id"],
    },
}


async def run_tour(*, leave_running: bool) -> int:
    """Take the tour; return the exit status, 1 if a read failed.

    With `leave_running` the cluster goes on until Ctrl-C. Nothing of it is left at the end.
    """
    async with AsyncExitStack() as stack:
        _say("1. Start PostgreSQL: a primary, and a standby that follows it")
        pair = await stack.enter_async_context(PostgresPair())
        await pair.primary.run("createdb", DATABASE, **pair.login)
        _say("2. Start metastore-1 on the primary, two replica nodes on the standby, and a router")
        cluster = DemoCluster(pair)
        for node in cluster.nodes:
            node.start()
            stack.callback(node.kill)
        for node in cluster.nodes:
            await node.wait_status(200)
        _say(f"3. Create the index {INDEX}, and publish {SPLITS:,} splits")
        async with MetastoreClient(cluster.router.address, allow_writes=True) as metastore:
            await metastore.primary()
            await _publish(metastore)
            await _wait_for_splits(metastore)
            _say(f"   both replica nodes list {SPLITS:,} splits")
        _say("4. Read through the router all the time, and kill the nodes that answer\n")
        client = MetastoreClient(primaries=[cluster.router.address])
        load = ReadLoad(await stack.enter_async_context(client), cluster.nodes[:-1])
        stack.callback(asyncio.create_task(load.run(), name="reads").cancel)
        await _kill_replicas(cluster, load)
        await _kill_databases(cluster, pair, load)
        if leave_running:
            _suggest(cluster)
            await _wait_for_user()
    for failure in load.failures[:3]:
        _say(f"   failed: {failure}")
    result = "failed" if load.failures else "ok"
    _say(f"\ndemo {result}: {load.reads} reads, {len(load.failures)} failed")
    return int(bool(load.failures))


class DemoCluster:
    """A node on the primary, two on the standby, and a router. They find each other by gossip."""

    def __init__(self, pair: PostgresPair) -> None:
        variables = {
            "QW_CLUSTER_ID": "demo",
            "QW_METASTORE_URI": pair.primary.uri(DATABASE),
            "QW_METASTORE_READ_REPLICA_URI": pair.standby.uri(DATABASE),
            "QW_GOSSIP_INTERVAL_MS": "200",
        }
        self.router = NodeProcess("router-1", Role.ROUTER, pair.directory, variables)
        variables["QW_PEER_SEEDS"] = self.router.gossip_address
        self.metastore = NodeProcess("metastore-1", Role.METASTORE, pair.directory, variables)
        self.replicas = [
            NodeProcess(node_id, Role.READ_REPLICA, pair.directory, variables)
            for node_id in ("replica-1", "replica-2")
        ]
        self.nodes = [*self.replicas, self.metastore, self.router]


class ReadLoad:
    """Reads one index again and again, and shows which of `nodes` answer."""

    def __init__(self, client: MetastoreClient, nodes: list[NodeProcess]) -> None:
        self.reads = 0
        self.failures: list[str] = []
        self._client = client
        self._served: Counter[str] = Counter({node.node_id: 0 for node in nodes})
        self._with_copy: set[str] = set()
        self._print("reads in a second, by", *self._served, "failed")

    async def run(self) -> None:
        """Read until cancelled."""
        while True:
            try:
                answer = await self._client.rpc.index_metadata(
                    pb.IndexMetadataRequest(index_id=INDEX)
                )
                self._served[answer.served_by] += 1
                if (CACHE, "true") in answer.trailing_metadata:
                    self._with_copy.add(answer.served_by)
            except MetastoreError as error:
                self.failures.append(str(error))
            self.reads += 1
            await asyncio.sleep(0.01)

    async def wait_for_copies(self, nodes: Sequence[NodeProcess]) -> None:
        """Wait until all `nodes` answer from their local copy."""
        self._with_copy.clear()
        for _ in range(10 * PATIENCE):
            if self._with_copy >= {node.node_id for node in nodes}:
                return
            await asyncio.sleep(0.1)
        raise ProcessError(f"no local copies within {PATIENCE} s")

    async def show(self, event: str, *expected: NodeProcess) -> None:
        """Print a line every second, until all `expected` nodes answer and no other does."""
        for _ in range(PATIENCE):
            self._served = Counter(dict.fromkeys(self._served, 0))
            failures = len(self.failures)
            await asyncio.sleep(1)
            self._print(event, *self._served.values(), len(self.failures) - failures)
            if set(+self._served) == {node.node_id for node in expected}:
                return
            event = ""
        names = " and ".join(node.node_id for node in expected)
        raise ProcessError(f"reads did not go to {names} within {PATIENCE} s")

    def _print(self, event: str, *cells: object) -> None:
        _say(f"   {event:<24}" + "".join(f"{cell:>13}" for cell in cells))


async def _kill_replicas(cluster: DemoCluster, load: ReadLoad) -> None:
    (first, second), metastore = cluster.replicas, cluster.metastore
    await load.show("", first, second)
    first.kill()
    await load.show("replica-1 is killed", second)
    second.kill()
    await load.show("replica-2 is killed", metastore)
    for node in cluster.replicas:
        node.start()
    await load.show("both start again", first, second)


async def _kill_databases(cluster: DemoCluster, pair: PostgresPair, load: ReadLoad) -> None:
    await load.wait_for_copies(cluster.replicas)
    for server in pair.servers:
        await server.abort()
    await load.show("no PostgreSQL is left", *cluster.replicas)
    for server in pair.servers:
        await server.start()
    await load.show("both servers are back", *cluster.replicas)


def _suggest(cluster: DemoCluster) -> None:
    program = Path(sys.executable).with_name("metastore-proxy")
    _say(f"""
open {cluster.router.rest_url}

Try in another terminal:
  {program} status --node {cluster.router.gossip_address}
  {program} call ListSplits --index {INDEX} --limit 10 --node {cluster.router.address}
  kill -9 {cluster.replicas[0].pid}   # ends replica-1: watch the page

Ctrl-C ends the demo, and removes everything.""")


async def _wait_for_user() -> None:
    """Wait until Ctrl-C, or until the terminal is closed, which `make` does not pass on."""
    stopped = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGINT, stopped.set)
    has_terminal = sys.stdout.isatty()
    while sys.stdout.isatty() is has_terminal:
        with suppress(TimeoutError):
            await asyncio.wait_for(stopped.wait(), 0.5)
            return


async def _publish(metastore: MetastoreClient) -> None:
    """Create the index and its splits, as Quickwit's control plane and indexers do."""
    config = json.dumps(_INDEX_CONFIG)
    created = await metastore.rpc.create_index(pb.CreateIndexRequest(index_config_json=config))
    uid = created.message.index_uid
    splits = [_split(number) for number in range(SPLITS)]
    text = json.dumps(splits)
    await metastore.rpc.stage_splits(
        pb.StageSplitsRequest(index_uid=uid, split_metadata_list_serialized_json=text)
    )
    ids = [split["split_id"] for split in splits]
    await metastore.rpc.publish_splits(pb.PublishSplitsRequest(index_uid=uid, staged_split_ids=ids))


async def _wait_for_splits(metastore: MetastoreClient) -> None:
    """Wait until both replica nodes list all splits."""
    complete: set[str] = set()
    async with asyncio.timeout(PATIENCE):
        while not complete >= {"replica-1", "replica-2"}:
            with suppress(NotFound):
                splits = metastore.list_splits(INDEX, states=["Published"])
                if len([split async for split in splits]) == SPLITS and splits.info:
                    complete.add(splits.info.served_by)
            await asyncio.sleep(0.1)


def _split(number: int) -> dict[str, Any]:
    """Return the metadata of a split: five minutes of logs, from 2026 on."""
    start = 1_767_225_600 + 300 * number
    return {
        "version": "0.9",
        "split_id": new_ulid(),
        "index_uid": INDEX,
        "source_id": "kafka",
        "node_id": "indexer-1",
        "num_docs": 200_000,
        "uncompressed_docs_size_in_bytes": 80_000_000,
        "time_range": {"start": start, "end": start + 299},
        "create_timestamp": start + 300,
        "tags": [f"tenant_id:{number % 25}"],
        "footer_offsets": {"start": 12_000_000, "end": 12_050_000},
    }


def _say(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()
