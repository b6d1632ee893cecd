"""One cluster for the tests that leave it as it was, and the ways to disturb its database."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from tests.support.cluster import DATABASE, Cluster, own_cluster
from tests.support.processes import NodeProcess
from tests.support.waiting import until


@pytest.fixture(scope="package")
async def shared_cluster() -> AsyncIterator[Cluster]:
    """Two nodes on the primary, two on the standby, and a router; with the index `web-logs`.

    The replicas' nodes forward what they cannot serve; the second has no local copy. A test that
    stops a node or a server starts it again.
    """
    async with own_cluster() as made:
        made.add_metastore()
        made.add_metastore()
        made.add_replica()
        made.add_replica(proxy={"cache": {"enabled": False}})
        made.add_router()
        await made.start()
        async with made.client() as client:
            await made.create_index(client)
        yield made


@pytest.fixture
async def cluster(shared_cluster: Cluster) -> Cluster:
    """The shared cluster, once it has got over what the last test did."""
    await shared_cluster.wait_recovered()
    return shared_cluster


@asynccontextmanager
async def locked(cluster: Cluster, table: str = "indexes") -> AsyncIterator[None]:
    """Have every statement on a table wait until the end of the block."""
    async with cluster.pair.primary.connection(DATABASE) as session, session.transaction():
        await session.execute(f"LOCK TABLE {table} IN ACCESS EXCLUSIVE MODE")
        yield


async def wait_reason(node: NodeProcess, text: str) -> str:
    """Wait until a node is not ready for a reason with this text; return all that it says."""
    answer = ""

    async def is_given() -> bool:
        nonlocal answer
        answer = await node.wait_status(503)
        return text in answer

    await until(is_given, lambda: answer, timeout=30)
    return answer


async def count_waiting(cluster: Cluster) -> int:
    """Return how many statements wait for a lock on the primary."""
    waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
    return int(await cluster.pair.primary.value(waiting))
