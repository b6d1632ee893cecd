"""Large messages, and connections that are kept busy or idle, as plain gRPC clients have them."""

from __future__ import annotations

import asyncio
import logging
import struct
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import grpc
import pytest

from proxy.proto.quickwit import common_pb2
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.roles import Role
from proxy.rpcs import RPCS
from tests.support.cluster import Cluster, scaled
from tests.support.documents import compact, index_config, split_metadata, split_query, uid_text
from tests.support.load import Load
from tests.support.plain import PlainClient

pytestmark = pytest.mark.timing

log = logging.getLogger(__name__)

MIB = 1024 * 1024
MAX_MESSAGE_SIZE = 20 * MIB
SECONDS = 60


@asynccontextmanager
async def large_index(client: PlainClient, size: int) -> AsyncIterator[pb.CreateIndexResponse]:
    """Have an index called `large` inside the block, with `size` bytes of text in its config."""
    settings = {"default_search_fields": ["f" * size]}
    config = compact(index_config("large", search_settings=settings))
    created, _ = await client.call("CreateIndex", pb.CreateIndexRequest(index_config_json=config))
    try:
        yield created
    finally:
        await client.call("DeleteIndex", pb.DeleteIndexRequest(index_uid=created.index_uid))


def stage_request(uid: common_pb2.IndexUid, *tags: str) -> bytes:
    """Return a request that stages a split for each tag."""
    splits = [split_metadata(f"split-{number}", tags=[tag]) for number, tag in enumerate(tags)]
    return pb.StageSplitsRequest(
        index_uid=uid, split_metadata_list_serialized_json=compact(splits)
    ).SerializeToString()


async def test_small_calls_go_on_beside_large_answers(cluster: Cluster) -> None:
    async with AsyncExitStack() as stack:
        nodes = [cluster.of(role)[0] for role in Role]
        clients = [await stack.enter_async_context(PlainClient(node.address)) for node in nodes]
        uid = (await stack.enter_async_context(large_index(clients[0], 10 * MIB))).index_uid
        await clients[0].call("StageSplits", stage_request(uid, *["t" * 1000] * 10_000))
        await cluster.wait_caught_up()
        query = compact(split_query(index_uids=[uid_text(uid)]))
        list_splits = pb.ListSplitsRequest(query_json=query).SerializeToString()

        async def read_large(number: int) -> None:
            client = clients[number % len(clients)]
            if number // len(clients) % 2:
                answer, _ = await client.call(
                    "IndexMetadata", pb.IndexMetadataRequest(index_id="large")
                )
                assert answer.ByteSize() > 10 * MIB
            else:
                stream: Any = client.channel.unary_stream(RPCS["ListSplits"].path)
                assert sum([len(part) async for part in stream(list_splits, timeout=60)]) > 10 * MIB

        async def read_small(number: int) -> None:
            request = pb.IndexMetadataRequest(index_id="web-logs")
            await clients[number % len(clients)].call("IndexMetadata", request)

        small, large = Load(read_small, callers=6), Load(read_large, callers=6)
        started = time.monotonic()
        async with small.running(), large.running():
            # The size of this test is a time.
            await asyncio.sleep(scaled(SECONDS))
            await large.reach(2 * len(clients))
        seconds = time.monotonic() - started
    log.info("small: %s", small)
    log.info("large: %s", large)
    assert small.failures == []
    assert large.failures == []
    assert small.slowest < seconds / 2


async def test_messages_up_to_the_limit_pass(cluster: Cluster) -> None:
    (router,) = cluster.of(Role.ROUTER)
    async with PlainClient(router.address) as client:
        size = 3 * MIB
        async with large_index(client, size) as created:
            size += MAX_MESSAGE_SIZE - created.ByteSize()
        async with large_index(client, size) as created:
            assert created.ByteSize() == MAX_MESSAGE_SIZE
            around = len(stage_request(created.index_uid, "t" * 3 * MIB)) - 3 * MIB
            request = stage_request(created.index_uid, "t" * (MAX_MESSAGE_SIZE - around))
            assert len(request) == MAX_MESSAGE_SIZE
            await client.call("StageSplits", request)
            with pytest.raises(grpc.aio.AioRpcError, match=r"`grpc\.max_message_size`"):
                await client.call("StageSplits", request + b"\0")


async def test_pings_at_any_rate_are_answered(cluster: Cluster) -> None:
    """Speaks HTTP/2 itself: gRPC's own clients ping less often once a server complains."""
    for node in cluster.nodes:
        reader, writer = await asyncio.open_connection(node.host, node.grpc_port)
        try:
            writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS))
            for number in range(scaled(1_000)):
                payload = number.to_bytes(8, "big")
                writer.write(frame(PING, payload))
                async with asyncio.timeout(30):
                    while await read_frame(reader) != (PING, ACK, payload):
                        pass
                await asyncio.sleep(0.005)
        finally:
            writer.close()


SETTINGS, PING, GOAWAY, ACK = 4, 6, 7, 1


def frame(kind: int, payload: bytes = b"") -> bytes:
    """Return an HTTP/2 frame that concerns the whole connection."""
    return struct.pack(">I", len(payload))[1:] + bytes([kind, 0]) + bytes(4) + payload


async def read_frame(reader: asyncio.StreamReader) -> tuple[int, int, bytes]:
    """Return kind, flags and payload of the next frame."""
    head = await reader.readexactly(9)
    payload = await reader.readexactly(int.from_bytes(head[:3], "big"))
    assert head[3] != GOAWAY, payload
    return head[3], head[4], payload
