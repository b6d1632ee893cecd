"""A cluster as it is deployed: PostgreSQL servers, and nodes as processes of their own.

`METASTORE_PROXY_TEST_SCALE` sets the sizes of tests under load: 1 is what the project promises.
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

from proxy.cli.demo.processes import free_port, scratch_directory
from proxy.client import MetastoreClient
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.roles import Role
from proxy.routing.backends import BackendStatus
from proxy.routing.consistency import LAG, SERVED_BY
from tests.support.documents import compact, index_config
from tests.support.pairs import QuickPair
from tests.support.plain import PlainClient, wait_copied
from tests.support.postgres import create_schema
from tests.support.processes import NodeProcess, PostgresPair
from tests.support.waiting import until

SCALE: Final = float(os.environ.get("METASTORE_PROXY_TEST_SCALE", "0.1"))
DATABASE: Final = "quickwit"
GOSSIP_INTERVAL_MS: Final = 250


def scaled(count: int) -> int:
    """Return how much of a promised size this run tests."""
    return max(1, round(count * SCALE))


class Cluster:
    """Nodes of one cluster ID on one PostgreSQL primary and its standbys.

    `sections` are parts of the configuration of all nodes.
    """

    def __init__(self, pair: PostgresPair, directory: Path, **sections: Any) -> None:
        self.pair = pair
        self.directory = directory
        self.nodes: list[NodeProcess] = []
        self.cluster_id = f"test-{secrets.token_hex(4)}"
        self._seed_ports = (free_port(), free_port())
        self._sections = {
            "version": "0.8",
            "cluster_id": self.cluster_id,
            "gossip_interval_ms": GOSSIP_INTERVAL_MS,
            "peer_seeds": [f"127.0.0.1:{port}" for port in self._seed_ports],
            **sections,
        }

    def add(
        self, node_id: str, role: Role, uri: str = "", *, proxy: Any = None, **sections: Any
    ) -> NodeProcess:
        """Add a node, which is not started yet. The first two are the seeds of gossip.

        `proxy` and `sections` are parts of its configuration.
        """
        document = {**self._sections, **sections}
        document["proxy"] = {
            "heartbeat_interval": "250ms",
            "probe_interval": "250ms",
            **(proxy or {}),
        }
        if uri:
            key = "metastore_read_replica_uri" if role.is_read_only else "metastore_uri"
            document[key] = uri
        config = self.directory / f"{node_id}.json"
        config.write_text(json.dumps(document))
        seeds = self._seed_ports[len(self.nodes) :]
        variables = {"QW_CONFIG": str(config)}
        if "data_dir" in document:
            variables["QW_DATA_DIR"] = document["data_dir"]
        node = NodeProcess(node_id, role, self.directory, variables, seeds[0] if seeds else 0)
        self.nodes.append(node)
        return node

    def add_metastore(self, **options: Any) -> NodeProcess:
        """Add a node on the primary."""
        number = len(self.of(Role.METASTORE)) + 1
        uri = self.pair.primary_uri(DATABASE)
        return self.add(f"metastore-{number}", Role.METASTORE, uri, **options)

    def add_replica(self, **options: Any) -> NodeProcess:
        """Add a node on a standby, on each in turn."""
        number = len(self.of(Role.READ_REPLICA))
        standby = self.pair.standbys[number % len(self.pair.standbys)]
        uri = standby.uri(DATABASE)
        return self.add(f"replica-{number + 1}", Role.READ_REPLICA, uri, **options)

    def add_router(self, proxy: Any = None, **options: Any) -> NodeProcess:
        """Add a router that finds the other nodes by gossip."""
        number = len(self.of(Role.ROUTER)) + 1
        proxy = {"discovery": "gossip", **(proxy or {})}
        return self.add(f"router-{number}", Role.ROUTER, proxy=proxy, **options)

    def of(self, role: Role) -> list[NodeProcess]:
        """Return the nodes of a role."""
        return [node for node in self.nodes if node.role is role]

    async def start(self) -> None:
        """Start the nodes that do not run, and wait until all are ready."""
        for node in self.nodes:
            node.start()
        for node in self.nodes:
            await node.wait_ready()

    def client(self, **options: Any) -> MetastoreClient:
        """Return a client that knows the addresses of all nodes with a database."""
        return MetastoreClient(
            primaries=[node.address for node in self.of(Role.METASTORE)],
            replicas=[node.address for node in self.of(Role.READ_REPLICA)],
            **{"allow_writes": True, **options},
        )

    async def wait_connected(self, client: MetastoreClient) -> None:
        """Wait until a client can use every node with a database."""
        count = len([node for node in self.nodes if node.role.has_database])

        def all_eligible(backends: Collection[BackendStatus]) -> bool:
            return [one.reason for one in backends] == ["eligible"] * count

        await client.wait_until(all_eligible, 30)

    async def create_index(self, client: MetastoreClient, index_id: str = "web-logs") -> None:
        """Create an index, and wait until the replicas have it."""
        await client.rpc.create_index(create_request(index_id), timeout=30)
        await self.wait_caught_up()

    async def wait_caught_up(self) -> None:
        """Wait until the standbys, and the local copies of their nodes, have all writes."""
        await self.pair.wait_caught_up()
        for node in self.of(Role.READ_REPLICA):
            await wait_copied(node.address)

    async def wait_recovered(self) -> None:
        """Wait until each node with a database answers from it, after a server was away."""
        request = pb.ListIndexesMetadataRequest(index_id_patterns=["none"])

        async def serves_itself(node: NodeProcess) -> bool:
            async with PlainClient(node.address) as client:
                _, facts = await client.call("ListIndexesMetadata", request)
            return facts[SERVED_BY] == node.node_id and float(facts.get(LAG, "inf")) < 2

        for node in (*self.of(Role.METASTORE), *self.of(Role.READ_REPLICA)):
            await node.wait_ready()
            await until(partial(serves_itself, node))


def create_request(index_id: str) -> pb.CreateIndexRequest:
    """Return the request that creates an index."""
    return pb.CreateIndexRequest(index_config_json=compact(index_config(index_id)))


@asynccontextmanager
async def cluster_of(
    pair: PostgresPair, directory: Path, **sections: Any
) -> AsyncIterator[Cluster]:
    """Lend a cluster without nodes; kill those that were added at the end."""
    cluster = Cluster(pair, directory, **sections)
    try:
        yield cluster
        if "COVERAGE_PROCESS_CONFIG" in os.environ:
            # A killed process cannot save its coverage data.
            await asyncio.gather(*(node.terminate() for node in cluster.nodes))
    finally:
        for node in cluster.nodes:
            node.kill()


@asynccontextmanager
async def own_cluster(*, standbys: int = 1, **sections: Any) -> AsyncIterator[Cluster]:
    """Lend a cluster without nodes on PostgreSQL servers of its own, which have the schema."""
    async with QuickPair() as pair:
        for _ in range(standbys - 1):
            await pair.add_standby()
        await pair.create_database(DATABASE)
        await create_schema(pair.primary_uri(DATABASE))
        await pair.wait_caught_up()
        async with cluster_of(pair, scratch_directory(), **sections) as cluster:
            yield cluster
