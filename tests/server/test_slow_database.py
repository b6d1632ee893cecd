"""A cache, even a stale one, beats a timeout."""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import pytest
from msgspec.structs import replace

from proxy import dispatch
from proxy.cache.contents import CacheContents
from proxy.cache.file import FileHeader
from proxy.config import parse_postgres_uri
from proxy.node.lifecycle import Node
from proxy.problems import ProblemCode
from proxy.roles import Role
from proxy.routing import consistency
from proxy.routing.freshness import Freshness, LagSource
from tests.server.support import create_splits, search, wait_until_cached
from tests.support.local import address, local_config, running
from tests.support.postgres import Credentials, ScratchDatabase
from tests.support.waiting import until

SPLITS = 10
SLOW_READ_SECONDS = 0.3
# Reading a split waits while a test holds this lock. The probe reads none, and stays healthy.
_SLOW_POLICY = """
ALTER TABLE splits ENABLE ROW LEVEL SECURITY;
CREATE POLICY slow ON splits USING (
    current_setting('application_name') = 'metastore-proxy-cache'
    OR pg_advisory_xact_lock_shared(1)::text = ''
);
"""


@dataclass(frozen=True)
class SlowCluster:
    """A primary node, and a replica node with a stale cache and a fresh standby."""

    database: ScratchDatabase
    primary: Node
    replica: Node
    index_uid: str

    @asynccontextmanager
    async def slow_standby(self) -> AsyncIterator[None]:
        async with self.database.pair.standby.connection(self.database.name) as session:
            await session.execute("SELECT pg_advisory_lock(1)")
            yield

    async def wait_for_blocked_read(self, seconds: float) -> None:
        """Wait until one query has been running on the standby for a while."""
        await until(
            lambda: self.database.pair.standby.value(
                "SELECT count(*) FROM pg_stat_activity WHERE datname = $1"
                " AND wait_event = 'advisory' AND query_start < now() - make_interval(secs => $2)",
                self.database.name,
                seconds,
            )
        )


@pytest.fixture
async def cluster(
    request: pytest.FixtureRequest,
    migrated_database: ScratchDatabase,
    readonly_user: Credentials,
    monkeypatch: pytest.MonkeyPatch,
) -> AsyncIterator[SlowCluster]:
    database = migrated_database
    settings: dict[str, Any] = getattr(request, "param", {})
    monkeypatch.setattr(dispatch, "SLOW_READ_SECONDS", SLOW_READ_SECONDS)
    await database.execute(_SLOW_POLICY)
    config = local_config("primary", Role.METASTORE, database, heartbeat_interval=0.2)
    async with running(config) as primary:
        index_uid = await create_splits(address(primary), database, "logs", SPLITS)
        config = local_config("replica", Role.READ_REPLICA, database, primary, **settings)
        uri = parse_postgres_uri(database.uris_for(readonly_user)[1])
        async with running(replace(config, metastore_read_replica_uri=uri)) as replica:
            await wait_until_cached(address(replica), index_uid, SPLITS)
            publish = CacheContents.publish

            async def publish_as_old(contents: CacheContents, header: FileHeader) -> None:
                freshness = Freshness(time.monotonic() - 60, LagSource.HEARTBEAT)
                await publish(contents, dataclasses.replace(header, freshness=freshness))

            monkeypatch.setattr(CacheContents, "publish", publish_as_old)

            async def uses_standby() -> bool:
                listing = await search(address(replica), index_uid)
                return (
                    not listing.is_cached and listing.metadata[consistency.SERVED_BY] == "replica"
                )

            await until(uses_standby)
            yield SlowCluster(database, primary, replica, index_uid)


async def test_slow_read_moves_to_the_cache_and_later_ones_avoid_the_database(
    cluster: SlowCluster,
) -> None:
    replica = address(cluster.replica)
    async with cluster.slow_standby():
        listing = await search(replica, cluster.index_uid)
        # The primary node is fresh, but an expensive query would be slow there too.
        assert listing.metadata[consistency.SERVED_BY] == "replica"
        assert listing.is_cached
        assert listing.is_stale
        assert len(listing.split_ids) == SPLITS

        status = cluster.replica.status.read()
        assert ProblemCode.DATABASE_SLOW in [item.code for item in status.diagnostics]
        assert status.is_ready
        assert status.summary.startswith("Searches are served by the primary database.")
        listing = await search(replica, cluster.index_uid)
        assert listing.metadata[consistency.SERVED_BY] == "primary"


@pytest.mark.parametrize("cluster", [{"serve_stale": False}], indirect=True)
async def test_slow_read_waits_if_stale_data_is_forbidden(cluster: SlowCluster) -> None:
    async with cluster.slow_standby():
        read = asyncio.create_task(search(address(cluster.replica), cluster.index_uid))
        await cluster.wait_for_blocked_read(3 * SLOW_READ_SECONDS)
    listing = await read
    assert listing.metadata[consistency.SERVED_BY] == "replica"
    assert not listing.is_cached


async def test_slow_read_waits_if_the_cache_cannot_serve_it(cluster: SlowCluster) -> None:
    async with cluster.slow_standby():
        read = asyncio.create_task(search(address(cluster.replica), cluster.index_uid, limit=5))
        await cluster.wait_for_blocked_read(3 * SLOW_READ_SECONDS)
    assert (await read).metadata[consistency.SERVED_BY] == "replica"


async def test_router_moves_a_slow_read_to_the_cache_of_the_same_node(cluster: SlowCluster) -> None:
    config = local_config("router", Role.ROUTER, None, cluster.primary, discovery="gossip")
    async with running(config) as router:

        async def uses_replica() -> bool:
            listing = await search(address(router), cluster.index_uid)
            return listing.metadata[consistency.SERVED_BY] == "replica"

        await until(uses_replica)
        async with cluster.slow_standby():
            listing = await search(address(router), cluster.index_uid)
    assert listing.metadata[consistency.SERVED_BY] == "replica"
    assert listing.is_cached
    assert listing.is_stale
