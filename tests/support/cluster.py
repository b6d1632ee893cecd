"""Test clusters in which each node and PostgreSQL server is a separate process.

`METASTORE_PROXY_TEST_SCALE` scales the load tests. At 1, they run at the documented sizes.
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
from proxy.client import Consistency, MetastoreClient
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.roles import Role
from proxy.routing.backends import BackendStatus
from proxy.routing.consistency import LAG, LAG_SOURCE, SERVED_BY
from tests.support.documents import compact, index_config
from tests.support.pairs import TemplatePair
from tests.support.plain import PlainClient, wait_for_cache_sync
from tests.support.postgres import create_schema
from tests.support.processes import NodeProcess, PostgresPair
from tests.support.waiting import until

SCALE: Final = float(os.environ.get("METASTORE_PROXY_TEST_SCALE", "0.1"))
DATABASE: Final = "quickwit"
GOSSIP_INTERVAL_MS: Final = 250


def scaled(count: int) -> int:
    """Scale a full-size count or duration for this run, to a minimum of 1."""
    return max(1, round(count * SCALE))


class Cluster:
    """Nodes that share a cluster ID, a primary database and its standbys.

    Args:
        pair: The PostgreSQL servers.
        directory: Where the nodes keep their configuration, logs and data.
        **sections: Top-level configuration applied to every node.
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
        """Add a node without starting it. The first two nodes are the gossip seeds.

        Args:
            node_id: The node's ID, which also names its files.
            role: The service that the node runs.
            uri: The database URI. Routers have none.
            proxy: Overrides for the `proxy` configuration section.
            **sections: Other top-level configuration for this node.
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
        unused_seed_ports = self._seed_ports[len(self.nodes) :]
        environment = {"QW_CONFIG": str(config)}
        if "data_dir" in document:
            environment["QW_DATA_DIR"] = document["data_dir"]
        gossip_port = unused_seed_ports[0] if unused_seed_ports else 0
        node = NodeProcess(node_id, role, self.directory, environment, gossip_port)
        self.nodes.append(node)
        return node

    def add_metastore(self, **options: Any) -> NodeProcess:
        """Add a primary node."""
        number = len(self.nodes_with_role(Role.METASTORE)) + 1
        uri = self.pair.primary_uri(DATABASE)
        return self.add(f"metastore-{number}", Role.METASTORE, uri, **options)

    def add_replica(self, **options: Any) -> NodeProcess:
        """Add a replica node. Standbys are assigned round-robin."""
        number = len(self.nodes_with_role(Role.READ_REPLICA))
        standby = self.pair.standbys[number % len(self.pair.standbys)]
        uri = standby.uri(DATABASE)
        return self.add(f"replica-{number + 1}", Role.READ_REPLICA, uri, **options)

    def add_router(self, proxy: Any = None, **options: Any) -> NodeProcess:
        """Add a router, which uses gossip discovery by default."""
        number = len(self.nodes_with_role(Role.ROUTER)) + 1
        proxy = {"discovery": "gossip", **(proxy or {})}
        return self.add(f"router-{number}", Role.ROUTER, proxy=proxy, **options)

    def nodes_with_role(self, role: Role) -> list[NodeProcess]:
        """Return the nodes with the given role, in the order they were added."""
        return [node for node in self.nodes if node.role is role]

    async def start(self) -> None:
        """Start any stopped nodes and wait until all nodes have started."""
        for node in self.nodes:
            node.start()
        for node in self.nodes:
            await node.wait_started()

    def client(self, **options: Any) -> MetastoreClient:
        """Create a client with all primary and replica nodes as static backends.

        Its reads are routed like searches, even after it has written.
        """
        return MetastoreClient(
            primaries=[node.address for node in self.nodes_with_role(Role.METASTORE)],
            replicas=[node.address for node in self.nodes_with_role(Role.READ_REPLICA)],
            **{"allow_writes": True, "consistency": Consistency.EVENTUAL, **options},
        )

    async def wait_connected(self, client: MetastoreClient) -> None:
        """Wait until the client considers every primary and replica node eligible."""
        count = len([node for node in self.nodes if node.role.uses_database])

        def all_eligible(backends: Collection[BackendStatus]) -> bool:
            return [backend.eligibility for backend in backends] == ["eligible"] * count

        await client.wait_until(all_eligible, 30)

    async def create_index(self, client: MetastoreClient, index_id: str = "web-logs") -> None:
        """Create an index and wait until it is visible on the replica nodes."""
        await client.rpc.create_index(create_index_request(index_id), timeout=30)
        await self.wait_caught_up()

    async def wait_caught_up(self) -> None:
        """Wait until all committed writes have reached the standbys and the caches."""
        await self.pair.wait_caught_up()
        for node in self.nodes_with_role(Role.READ_REPLICA):
            await wait_for_cache_sync(node.address)

    async def wait_recovered(self) -> None:
        """Wait until every primary and replica node serves fresh data without forwarding.

        The cluster must have a heartbeat. An estimate would turn into unknown lag after a fault.
        """
        request = pb.ListIndexesMetadataRequest(index_id_patterns=["none"])

        async def serves_locally(node: NodeProcess) -> bool:
            async with PlainClient(node.address) as client:
                _, trailers = await client.call("ListIndexesMetadata", request)
            is_measured = trailers.get(LAG_SOURCE) != "estimate"
            is_fresh = is_measured and float(trailers.get(LAG, "inf")) < 2
            return trailers[SERVED_BY] == node.node_id and is_fresh

        for node in (
            *self.nodes_with_role(Role.METASTORE),
            *self.nodes_with_role(Role.READ_REPLICA),
        ):
            await node.wait_started()
            await until(partial(serves_locally, node))


def create_index_request(index_id: str) -> pb.CreateIndexRequest:
    """Build a `CreateIndex` request with the default test configuration."""
    return pb.CreateIndexRequest(index_config_json=compact(index_config(index_id)))


@asynccontextmanager
async def cluster_with_postgres(
    pair: PostgresPair, directory: Path, **sections: Any
) -> AsyncIterator[Cluster]:
    """Yield an empty cluster on existing PostgreSQL servers, and kill its nodes on exit."""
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
async def dedicated_cluster(
    *, standbys: int = 1, pair: PostgresPair | None = None, **sections: Any
) -> AsyncIterator[Cluster]:
    """Yield an empty cluster on new PostgreSQL servers that already have the schema."""
    pair = pair or TemplatePair()
    async with pair:
        for _ in range(standbys - 1):
            await pair.add_standby()
        await pair.create_database(DATABASE)
        await create_schema(pair.primary_uri(DATABASE))
        await pair.wait_caught_up()
        async with cluster_with_postgres(pair, scratch_directory(), **sections) as cluster:
            yield cluster
