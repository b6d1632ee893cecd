"""How the service handles callers that stall, time out or cancel."""

from __future__ import annotations

import logging

import grpc
import pytest

from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.roles import Role
from proxy.rpcs import RPCS
from tests.server.support import create_splits, start_search, unbuffered_channel
from tests.support.local import address, local_config, running
from tests.support.postgres import ScratchDatabase
from tests.support.waiting import until


@pytest.mark.parametrize("messages_read", [0, 1])
async def test_stalled_stream_is_closed_with_a_status(
    migrated_database: ScratchDatabase, caplog: pytest.LogCaptureFixture, messages_read: int
) -> None:
    config = local_config("node", Role.METASTORE, migrated_database, stalled_stream_timeout=0.5)
    async with running(config) as node, unbuffered_channel(address(node)) as channel:
        index_uid = await create_splits(
            address(node), migrated_database, "logs", count=400, extra_tags=300
        )
        calls_before = node.service.calls_started
        stream = start_search(channel, index_uid)
        abandoned = start_search(channel, index_uid)
        await until(lambda: node.service.calls_started == calls_before + 2)
        for _ in range(messages_read):
            assert await stream.read()
        await until(lambda: node.service.in_flight == 0)

        abandoned.cancel()
        with pytest.raises(grpc.aio.AioRpcError, match="stalled_stream_timeout"):
            while await stream.read():
                pass
    assert [record for record in caplog.records if record.levelno >= logging.ERROR] == []


async def test_timeout_counts_as_failure_but_cancellation_does_not(
    migrated_database: ScratchDatabase,
) -> None:
    config = local_config("node", Role.METASTORE, migrated_database)
    request = pb.IndexMetadataRequest(index_id="hdfs-logs").SerializeToString()
    async with (
        running(config) as node,
        grpc.aio.insecure_channel(address(node)) as channel,
        migrated_database.pair.primary.connection(migrated_database.name) as session,
        session.transaction(),
    ):
        await channel.channel_ready()
        await session.execute("LOCK TABLE indexes IN ACCESS EXCLUSIVE MODE")
        index_metadata = channel.unary_unary(RPCS["IndexMetadata"].path)
        counts = node.components.metrics.received

        with pytest.raises(grpc.aio.AioRpcError):
            await index_metadata(request, timeout=1.5)
        await until(lambda: counts.total == 1)
        assert counts.failed == 1

        call = index_metadata(request, timeout=60)
        await until(lambda: node.service.in_flight)
        call.cancel()
        await until(lambda: counts.total == 2)
        assert counts.by_status["cancelled"] == 1
        assert counts.failed == 1
