"""Monitoring of Quickwit's own nodes, whose state no poll ever corrects."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from proxy import errors
from proxy.client import ClientOptions, MetastoreClient
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.routing.backends import BackendState, Eligibility
from tests.client.fake_node import FakeNode, reporting

OPTIONS = ClientOptions(freshness_interval=0.05, connect_timeout=0.05, settle_timeout=10.0)
REQUEST = pb.IndexMetadataRequest(index_id="logs")


async def test_quickwit_node_does_not_inherit_the_state_of_its_predecessor() -> None:
    replication = reporting("0/500", in_recovery=True, tables_locked=True)
    async with (
        FakeNode("primary", replication=replication) as node,
        MetastoreClient(primaries=node.address, options=OPTIONS) as client,
    ):
        assert client.backends()[0].eligibility is Eligibility.STANDBY
        await node.stop()
        await client.wait_until(lambda backends: backends[0].state is BackendState.DOWN)

        node.replication = None
        await node.start()
        (backend,) = await client.wait_until(lambda backends: backends[0].is_serving)
        assert backend.eligibility is Eligibility.ELIGIBLE
        assert backend.lsn is None
        assert not backend.tables_locked


async def test_quickwit_node_recovers_while_its_old_health_stream_is_open() -> None:
    async with (
        FakeNode("quickwit", is_quickwit=True) as node,
        MetastoreClient(primaries=node.address, options=OPTIONS) as client,
        node.refusing_connections(),
    ):
        async with asyncio.timeout(10):
            while client.backends()[0].state is not BackendState.DOWN:
                with suppress(errors.MetastoreError):
                    await client.rpc.index_metadata(REQUEST)

        await node.start()
        await client.wait_until(lambda backends: backends[0].is_serving)
        await client.rpc.index_metadata(REQUEST)
