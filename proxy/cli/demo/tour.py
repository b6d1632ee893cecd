"""The guided demo: reads keep succeeding while nodes and databases are killed or destroyed."""

from __future__ import annotations

import asyncio
import json
import shlex
import shutil
import signal
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any, Final

import click

from proxy.cli.demo.postgres import PostgresPair
from proxy.cli.demo.processes import ChildProcess, NodeProcess, ProcessError, free_port
from proxy.client import Consistency, MetastoreClient, MetastoreError, NotFound
from proxy.ids import new_ulid
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.proto.quickwit.common_pb2 import IndexUid
from proxy.roles import Role
from proxy.routing.consistency import CACHE

DATABASE: Final = "quickwit"
INDEX: Final = "hdfs-logs"
SPLIT_COUNT: Final = 1_000
STEP_TIMEOUT_SECONDS: Final = 30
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
    """Run the demo and clean up afterward.

    Args:
        leave_running: Keep the cluster running after the tour, until Ctrl-C.

    Returns:
        The exit status, which is 1 if any read failed.
    """
    async with AsyncExitStack() as stack:
        click.echo("1. Start a PostgreSQL primary and a streaming standby")
        pair = await stack.enter_async_context(PostgresPair())
        await pair.primary.run("createdb", DATABASE, **pair.libpq_environment)
        click.echo("2. Start a primary node (metastore-1), two replica nodes and a router")
        cluster = DemoCluster(pair)
        for node in cluster.nodes:
            node.start()
            stack.callback(node.kill)
        for node in cluster.nodes:
            await node.wait_status(200)
        click.echo(f"3. Create the index {INDEX} and publish {SPLIT_COUNT:,} splits")
        async with MetastoreClient(cluster.router.address, allow_writes=True) as metastore:
            await metastore.primary()
            uid = await _create_index(metastore)
            await _publish(metastore, uid, range(SPLIT_COUNT))
            await _wait_for_splits(metastore, SPLIT_COUNT)
        click.echo("4. Read continuously through the router while killing nodes and databases\n")
        client = MetastoreClient(primaries=[cluster.router.address])
        load = ReadLoad(
            await stack.enter_async_context(client), [*cluster.replicas, cluster.metastore]
        )
        stack.callback(asyncio.create_task(load.run(), name="reads").cancel)
        await _kill_replicas(cluster, load)
        await _kill_databases(cluster, pair, load)
        click.echo(
            "\n5. Destroy both databases, and restore them from a cache while reads continue"
        )
        await _destroy_and_restore(cluster, pair)
        click.echo("6. Give the new database the old address, and publish another split")
        await _take_over(cluster, pair)
        async with MetastoreClient(cluster.router.address, allow_writes=True) as metastore:
            await _publish_when_possible(metastore, uid)
            await _wait_for_splits(metastore, SPLIT_COUNT + 1)
        if leave_running:
            _print_next_steps(cluster)
            await _wait_for_user()
    for failure in load.failures[:3]:
        click.echo(f"   failed: {failure}")
    result = "failed" if load.failures else "ok"
    click.echo(f"\ndemo {result}: {load.reads} reads, {len(load.failures)} failed")
    return 1 if load.failures else 0


class DemoCluster:
    """A primary node, two replica nodes and a router that discover each other through gossip."""

    def __init__(self, pair: PostgresPair) -> None:
        self.primary_port = pair.primary.port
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
    """Continuously reads an index's metadata, and counts the responses from each node."""

    def __init__(self, client: MetastoreClient, nodes: list[NodeProcess]) -> None:
        self.reads = 0
        self.failures: list[str] = []
        self._client = client
        self._served: Counter[str] = Counter({node.node_id: 0 for node in nodes})
        self._served_from_cache: set[str] = set()
        self._print_row("reads per second", *self._served, "failed")

    async def run(self) -> None:
        """Send reads until canceled."""
        while True:
            try:
                response = await self._client.rpc.index_metadata(
                    pb.IndexMetadataRequest(index_id=INDEX)
                )
                self._served[response.served_by] += 1
                if (CACHE, "true") in response.trailing_metadata:
                    self._served_from_cache.add(response.served_by)
            except MetastoreError as error:
                self.failures.append(str(error))
            self.reads += 1
            await asyncio.sleep(0.01)

    async def wait_for_caches(self, nodes: Sequence[NodeProcess]) -> None:
        """Wait until each of `nodes` has served a read from its cache."""
        self._served_from_cache.clear()
        for _ in range(10 * STEP_TIMEOUT_SECONDS):
            if self._served_from_cache >= {node.node_id for node in nodes}:
                return
            await asyncio.sleep(0.1)
        raise ProcessError(f"the caches did not load within {STEP_TIMEOUT_SECONDS} s")

    async def show(self, event: str, *expected: NodeProcess) -> None:
        """Print a row every second until exactly the `expected` nodes are serving reads."""
        for _ in range(STEP_TIMEOUT_SECONDS):
            self._served = Counter(dict.fromkeys(self._served, 0))
            await asyncio.sleep(1)
            self._print_row(event, *self._served.values(), len(self.failures))
            serving = {node_id for node_id, reads in self._served.items() if reads > 0}
            if serving == {node.node_id for node in expected}:
                return
            event = ""
        names = " and ".join(node.node_id for node in expected)
        raise ProcessError(f"reads did not go to {names} within {STEP_TIMEOUT_SECONDS} s")

    def _print_row(self, event: str, *cells: object) -> None:
        click.echo(f"   {event:<26}" + "".join(f"{cell:>13}" for cell in cells))


async def _kill_replicas(cluster: DemoCluster, load: ReadLoad) -> None:
    first, second = cluster.replicas
    await load.show("", first, second)
    first.kill()
    await load.show("kill replica-1", second)
    second.kill()
    await load.show("kill replica-2", cluster.metastore)
    for node in cluster.replicas:
        node.start()
    await load.show("start both replica nodes", first, second)


async def _kill_databases(cluster: DemoCluster, pair: PostgresPair, load: ReadLoad) -> None:
    await load.wait_for_caches(cluster.replicas)
    for server in pair.servers:
        await server.abort()
    await load.show("stop both databases", *cluster.replicas)
    for node in cluster.replicas:
        node.kill()
        node.start()
        await node.wait_status(200)
        await load.wait_for_caches([node])
        await load.show(f"restart {node.node_id}", *cluster.replicas)
    click.echo("\n   PostgreSQL is still down. Both nodes reopened their caches and kept serving.")


async def _destroy_and_restore(cluster: DemoCluster, pair: PostgresPair) -> None:
    """Save a cache, and restore it into a new server that the nodes do not use yet."""
    for server in pair.servers:
        await asyncio.to_thread(shutil.rmtree, server.data)
    await _run_command(
        pair.directory,
        "cache save backup.sqlite",
        QW_DATA_DIR=str(cluster.replicas[0].data_dir),
        QW_METASTORE_READ_REPLICA_URI=pair.standby.uri(DATABASE),
    )
    pair.primary.port = free_port()
    await pair.initialize()
    await pair.primary.start()
    await pair.primary.run("createdb", DATABASE, **pair.libpq_environment)
    await _run_command(
        pair.directory, "restore backup.sqlite --yes", QW_METASTORE_URI=pair.primary.uri(DATABASE)
    )


async def _take_over(cluster: DemoCluster, pair: PostgresPair) -> None:
    await pair.primary.abort()
    pair.primary.port = cluster.primary_port
    await pair.primary.start()
    await pair.clone(pair.standby)
    await pair.standby.start()


async def _run_command(directory: Path, arguments: str, **variables: str) -> None:
    """Show a command, run it in `directory`, and show the last line of its output."""
    click.echo(f"   $ metastore-proxy {arguments}")
    words = [directory / word if word.endswith(".sqlite") else word for word in arguments.split()]
    process = ChildProcess("command", directory)
    process.launch([sys.executable, "-m", "proxy", *words], variables)
    if await process.wait(STEP_TIMEOUT_SECONDS):
        raise ProcessError(f"the command failed: {process.log_tail(1)}")
    click.echo(f"   {process.log_tail(1)}")


def _print_next_steps(cluster: DemoCluster) -> None:
    program = shlex.quote(str(Path(sys.executable).with_name("metastore-proxy")))
    click.echo(f"""
Status page: {cluster.router.rest_url}
gRPC address: {cluster.router.address}

Try in another terminal:
  {program} status --node {cluster.router.address}
  {program} call ListSplits --index {INDEX} --limit 10 --node {cluster.router.address}
  {program} cache verify --node {cluster.replicas[1].address}
  kill -9 {cluster.replicas[0].pid}   # kill replica-1 and watch the status page

Press Ctrl-C to stop the demo and remove its files.""")


async def _wait_for_user() -> None:
    """Wait for Ctrl-C, or for the terminal to close, since `make` does not forward SIGHUP."""
    stopped = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGINT, stopped.set)
    has_terminal = sys.stdout.isatty()
    while sys.stdout.isatty() is has_terminal:
        with suppress(TimeoutError):
            await asyncio.wait_for(stopped.wait(), 0.5)
            return


async def _create_index(metastore: MetastoreClient) -> IndexUid:
    config = json.dumps(_INDEX_CONFIG)
    created = await metastore.rpc.create_index(pb.CreateIndexRequest(index_config_json=config))
    return created.message.index_uid


async def _publish_when_possible(metastore: MetastoreClient, uid: IndexUid) -> None:
    """Publish one more split, once the primary node has reconnected."""
    async with asyncio.timeout(STEP_TIMEOUT_SECONDS):
        while True:
            with suppress(MetastoreError):
                # This write is safe to retry.
                await metastore.rpc.get_cluster_identity(pb.GetClusterIdentityRequest())
                break
            await asyncio.sleep(0.1)
    await _publish(metastore, uid, [SPLIT_COUNT])


async def _publish(metastore: MetastoreClient, uid: IndexUid, numbers: Sequence[int]) -> None:
    """Stage and publish splits, as Quickwit's indexers do."""
    splits = [_split_metadata(number) for number in numbers]
    splits_json = json.dumps(splits)
    await metastore.rpc.stage_splits(
        pb.StageSplitsRequest(index_uid=uid, split_metadata_list_serialized_json=splits_json)
    )
    split_ids = [split["split_id"] for split in splits]
    await metastore.rpc.publish_splits(
        pb.PublishSplitsRequest(index_uid=uid, staged_split_ids=split_ids)
    )


async def _wait_for_splits(metastore: MetastoreClient, count: int) -> None:
    """Wait until both replica nodes list this many splits."""
    complete: set[str] = set()
    async with asyncio.timeout(STEP_TIMEOUT_SECONDS):
        while not complete >= {"replica-1", "replica-2"}:
            with suppress(NotFound):
                splits = metastore.list_splits(INDEX, consistency=Consistency.EVENTUAL)
                if len([split async for split in splits]) == count and splits.info:
                    complete.add(splits.info.served_by)
            await asyncio.sleep(0.1)
    click.echo(f"   both replica nodes list {count:,} splits")


def _split_metadata(number: int) -> dict[str, Any]:
    """Return the metadata of a split that covers five minutes of logs in January 2026."""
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
