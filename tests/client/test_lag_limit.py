"""The guide's advice on when to set the client's own `max_lag`."""

from __future__ import annotations

import pytest

from proxy.client import ClientOptions, MetastoreClient
from proxy.roles import Role
from tests.client.conftest import Nodes
from tests.support.local import address, create_sample_index, local_config, running
from tests.support.postgres import ScratchDatabase
from tests.support.processes import PostgresPair
from tests.support.waiting import until

MAX_LAG_SECONDS = 1.0


@pytest.mark.parametrize("cause", ["knows no primary node", "forwarding is off"])
async def test_limit_moves_reads_off_a_node_that_cannot_forward(
    pg: PostgresPair, migrated_database: ScratchDatabase, cause: str
) -> None:
    config = local_config("primary-1", Role.METASTORE, migrated_database, heartbeat_interval=0.1)
    async with running(config) as primary:
        seeds = [primary] if cause == "forwarding is off" else []
        config = local_config(
            "replica-1",
            Role.READ_REPLICA,
            migrated_database,
            *seeds,
            max_lag=MAX_LAG_SECONDS,
            forward=not seeds,
            gossip=bool(seeds),
        )
        options = ClientOptions(max_lag=MAX_LAG_SECONDS)
        async with (
            running(config) as replica,
            MetastoreClient(address(replica), address(primary)) as default,
            MetastoreClient(address(replica), address(primary), options=options) as limited,
        ):

            async def is_on_replica() -> bool:
                info = (await limited.list_indexes()).info
                return info.served_by == "replica-1" and not info.is_lag_estimate

            async def is_stale() -> bool:
                return (await default.list_indexes()).info.route == "stale"

            await until(is_on_replica)
            await pg.pause_replay()
            try:
                await create_sample_index(primary, "new")
                await until(is_stale)
                assert not await default.list_indexes()
                indexes = await limited.list_indexes()
                assert [index.id for index in indexes] == ["new"]
                assert indexes.info.served_by == "primary-1"
            finally:
                await pg.resume_replay()
            await until(is_on_replica)


async def test_limit_makes_quickwits_read_replica_a_last_resort(nodes: Nodes) -> None:
    nodes.fresh.replication = None
    async with nodes.client() as default, nodes.client(max_lag=10.0) as limited:
        assert (await default.list_indexes()).info.route == "replica"
        assert (await limited.list_indexes()).info.served_by == "primary"
        await nodes.primary.stop()
        await nodes.lagging.stop()
        assert (await limited.list_indexes()).info.served_by == "fresh"
