"""Which primary node a caller is pointed to, and what it is told if there is none."""

from __future__ import annotations

import pytest

from proxy.client import MetastoreClient
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.roles import Role
from tests.client.fake_node import FakeNode, reporting_primary
from tests.support.local import address, local_config, running
from tests.support.waiting import eventually


@pytest.mark.parametrize("uses_router", [False, True])
async def test_primary_is_the_node_that_gets_the_writes(uses_router: bool) -> None:
    async def check() -> None:
        assert (await client.rpc.delete_index(pb.DeleteIndexRequest())).served_by == promoted.name
        assert (await client.primary()).address == promoted.address

    async with (
        FakeNode("first", replication=reporting_primary(node_id="first")) as first,
        FakeNode("second", replication=reporting_primary(node_id="second")) as second,
    ):
        primaries = (first.address, second.address)
        config = local_config("router-1", Role.ROUTER, primary=primaries, gossip=False)
        async with running(config) as router:
            seeds = [address(router)] if uses_router else primaries
            async with MetastoreClient(seeds, allow_writes=True) as client:
                for timeline, promoted in enumerate((first, second), start=2):
                    promoted.replication = reporting_primary(
                        node_id=promoted.name, timeline=timeline
                    )
                    await eventually(check)
