"""One cluster for all tests under load: two primaries' nodes, two replicas' nodes, a router."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from proxy.client import MetastoreClient
from tests.support.cluster import Cluster, own_cluster


@pytest.fixture(scope="package")
async def cluster() -> AsyncIterator[Cluster]:
    """A cluster on a primary and two standbys, with the index `web-logs`.

    A test that stops a node or a replay leaves both running.
    """
    async with own_cluster(standbys=2) as made:
        for add in (made.add_metastore, made.add_replica):
            add()
            add()
        made.add_router()
        await made.start()
        async with made.client() as client:
            await made.create_index(client)
        yield made


@pytest.fixture
async def client(cluster: Cluster) -> AsyncIterator[MetastoreClient]:
    """A client of all nodes, connected to all of them."""
    async with cluster.client() as made:
        await cluster.wait_connected(made)
        yield made
