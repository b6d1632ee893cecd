"""Calls as the server counts them."""

from __future__ import annotations

import grpc

from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.roles import Role
from proxy.rpcs import RPCS
from tests.support.documents import compact, split_query
from tests.support.local import address, fill, local_config, running
from tests.support.postgres import Scratch
from tests.support.waiting import until


async def test_a_caller_that_takes_no_message_does_not_count_as_in_flight(
    migrated_database: Scratch,
) -> None:
    config = local_config("node", Role.METASTORE, migrated_database, stalled_stream_timeout=1.0)
    request = pb.ListSplitsRequest(query_json=compact(split_query())).SerializeToString()
    async with running(config) as node:
        await fill(node, splits=400)
        # Messages of 2 MB: more than the connection holds.
        await migrated_database.execute(
            """
            UPDATE splits SET split_metadata_json = replace(
                split_metadata_json, '"tags":[', '"tags":["' || repeat('x', 20000) || '",'
            )
            """
        )
        async with grpc.aio.insecure_channel(address(node)) as channel:
            list_splits: grpc.aio.UnaryStreamMultiCallable[bytes, bytes] = channel.unary_stream(
                RPCS["ListSplits"].path
            )
            stream = list_splits(request)
            assert await stream.read()
            assert node.service.in_flight == 1
            await until(lambda: not node.service.in_flight)


async def test_a_call_whose_caller_had_to_give_up_is_a_failure(migrated_database: Scratch) -> None:
    config = local_config("node", Role.METASTORE, migrated_database)
    request = pb.IndexMetadataRequest(index_id="hdfs-logs").SerializeToString()
    async with running(config) as node, grpc.aio.insecure_channel(address(node)) as channel:
        await channel.channel_ready()
        call = channel.unary_unary(RPCS["IndexMetadata"].path)
        async with (
            migrated_database.pair.primary.connection(migrated_database.name) as session,
            session.transaction(),
        ):
            await session.execute("LOCK TABLE indexes IN ACCESS EXCLUSIVE MODE")
            for end, counted in ((1.5, "failed"), (60.0, "cancelled")):
                waiting = call(request, timeout=end)
                await until(lambda: node.service.in_flight)
                if counted == "cancelled":
                    waiting.cancel()
                await until(lambda: not node.service.in_flight)
                served = node.components.metrics.received
                assert {**served.by_status, "failed": served.failed}[counted] == 1
