"""The processes of the benchmark: PostgreSQL, a node, a router, and the bare handler."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass

import asyncpg
import grpc

from proxy.cli.demo.processes import HOST, ChildProcess, free_port, scratch_directory
from proxy.client import MetastoreClient
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.rpcs import RPCS
from tests.bench import corpus
from tests.support.cluster import DATABASE, cluster_of
from tests.support.processes import NodeProcess, PostgresPair, PostgresServer

POSTGRES = {
    "shared_buffers": "1GB",
    "max_wal_size": "8GB",
    "synchronous_commit": "off",
    # The tables are vacuumed once they are filled.
    "autovacuum": "off",
}


class Server:
    """A metastore at an address, called through a plain channel."""

    def __init__(self, address: str) -> None:
        options = [
            ("grpc.max_receive_message_length", -1),
            # By default a channel invites the server to compress its answers.
            ("grpc.compression_enabled_algorithms_bitset", 1),
        ]
        self.channel = grpc.aio.insecure_channel(address, options=options)
        self._index_metadata = self.channel.unary_unary(
            RPCS["IndexMetadata"].path,
            pb.IndexMetadataRequest.SerializeToString,
            pb.IndexMetadataResponse.FromString,
        )
        self._list_indexes_metadata = self.channel.unary_unary(
            RPCS["ListIndexesMetadata"].path, pb.ListIndexesMetadataRequest.SerializeToString
        )
        self._list_splits = self.channel.unary_stream(
            RPCS["ListSplits"].path,
            pb.ListSplitsRequest.SerializeToString,
            pb.ListSplitsResponse.FromString,
        )

    async def index_metadata(self, number: int) -> None:
        """Read the metadata of one index."""
        await self._index_metadata(corpus.metadata_request(number))

    async def list_indexes_metadata(self) -> None:
        """Read the metadata of all indexes."""
        await self._list_indexes_metadata(pb.ListIndexesMetadataRequest(index_id_patterns=["*"]))

    async def list_splits(self, index_uid: str, hour: int | None = None) -> float:
        """Read splits as of `corpus.splits_request`; return the seconds until the first message."""
        started, first = time.perf_counter(), 0.0
        call = self._list_splits(corpus.splits_request(index_uid, hour))
        while await call.read() is not grpc.aio.EOF:
            first = first or time.perf_counter() - started
        return first

    async def is_copy(self) -> bool:
        """Return whether the node answers from its local copy."""
        call = self._index_metadata(corpus.metadata_request(1))
        await call
        return "x-metastore-cache" in dict(await call.trailing_metadata())


@dataclass(frozen=True)
class Servers:
    """What is measured. `client` routes to the node, `sql` is a connection to the database."""

    postgres: PostgresServer
    node: Server
    node_process: NodeProcess
    router: Server
    bare: Server
    client: MetastoreClient
    sql: asyncpg.Connection[asyncpg.Record]


@asynccontextmanager
async def open_servers() -> AsyncIterator[Servers]:
    """Start all processes, with the data in the database; end them afterwards."""
    async with AsyncExitStack() as stack:
        pair = PostgresPair()
        pair.settings |= POSTGRES
        await stack.enter_async_context(pair)
        # Its replay would take processor time from what is measured.
        await pair.standby.stop("immediate")
        await pair.create_database(DATABASE)
        directory = scratch_directory()
        cluster = await stack.enter_async_context(cluster_of(pair, directory))
        node = cluster.add_metastore(proxy={"heartbeat_interval": "1s"})
        router = cluster.add_router(proxy={"discovery": "static", "primary": [node.address]})
        await cluster.start()
        client = await stack.enter_async_context(cluster.client())
        await cluster.wait_connected(client)

        uri = pair.primary_uri(DATABASE)
        sql = await asyncpg.connect(uri, server_settings={"TimeZone": "UTC"})
        stack.push_async_callback(sql.close)
        await corpus.fill(client, sql)

        address = f"{HOST}:{free_port()}"
        command = [sys.executable, "-m", "tests.bench.bare", uri, address, corpus.SMALL]
        ChildProcess("bare", directory).launch(command, {})
        servers = [Server(one) for one in (node.address, router.address, address)]
        for server in servers:
            stack.push_async_callback(server.channel.close)
            async with asyncio.timeout(30):
                await server.channel.channel_ready()
        yield Servers(pair.primary, servers[0], node, servers[1], servers[2], client, sql)
