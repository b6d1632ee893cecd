"""A new node is not ready while a ready peer of its role is better."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from proxy.cache.contents import CacheContents
from proxy.cache.file import cache_path
from proxy.cache.session import SyncSession
from proxy.config import CacheSettings, NodeConfig, parse_postgres_uri
from proxy.node import state_tracker
from proxy.node.lifecycle import Node
from proxy.problems import ProblemCode
from proxy.roles import Role
from tests.cache.support import MIB, run_sql
from tests.server.support import create_splits, search, wait_until_cached
from tests.support.local import address, local_config, running
from tests.support.postgres import Credentials, ScratchDatabase
from tests.support.waiting import until


def with_uri(config: NodeConfig, uri: str) -> NodeConfig:
    parsed = parse_postgres_uri(uri)
    return replace(config, metastore_uri=parsed, metastore_read_replica_uri=parsed)


async def wait_for_problem(node: Node, code: ProblemCode) -> None:
    await until(
        lambda: any(problem.code is code for problem in node.state.problems),
        lambda: node.state.problems,
    )


@pytest.mark.parametrize("has_cache", [False, True], ids=["empty volume", "persistent volume"])
async def test_replica_node_is_not_ready_until_it_has_logged_in(
    migrated_database: ScratchDatabase, readonly_user: Credentials, has_cache: bool
) -> None:
    database = migrated_database
    old_config = local_config("old", Role.READ_REPLICA, database, search_only=True)
    async with running(old_config) as old:
        config = local_config("new", Role.READ_REPLICA, database, old, search_only=True)
        config = with_uri(config, database.uris_for(readonly_user)[0])
        if has_cache:
            async with running(config):
                pass
        await database.execute(f"ALTER ROLE {readonly_user.user} NOLOGIN")
        async with running(config, is_ready=False) as new:
            await wait_for_problem(new, ProblemCode.LOGIN_REJECTED)
            await until(lambda: any(backend.is_serving for backend in new.state.backends))
            await until(
                lambda: not new.state.report.is_starting and new.state.can_read == has_cache
            )
            assert not new.state.is_ready

            await database.execute(f"ALTER ROLE {readonly_user.user} LOGIN")
            await until(lambda: new.state.is_ready, lambda: new.state.problems)


async def test_primary_node_without_write_access_yields_to_one_that_has_it(
    migrated_database: ScratchDatabase, readonly_user: Credentials
) -> None:
    database = migrated_database

    def read_only_config(node_id: str, *seeds: Node) -> NodeConfig:
        config = local_config(node_id, Role.METASTORE, database, *seeds)
        config = replace(config, postgres=replace(config.postgres, skip_migrations=True))
        return with_uri(config, database.uris_for(readonly_user)[0])

    # Nodes that share the problem keep serving reads.
    async with (
        running(read_only_config("first")) as first,
        running(read_only_config("second", first)) as second,
    ):
        await wait_for_problem(first, ProblemCode.PRIVILEGES_INCOMPLETE)
        await until(lambda: first.components.membership.member_counts["ready"] == 2)
        assert not first.components.membership.has_writable_peer

        async with running(local_config("working", Role.METASTORE, database, first)):
            await until(lambda: not first.state.is_ready and not second.state.is_ready)
            await database.execute(
                f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {readonly_user.user}"
            )
            await until(lambda: first.state.is_ready, lambda: first.state.problems)


async def test_node_is_not_ready_until_it_has_rebuilt_an_oversized_cache(
    migrated_database: ScratchDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    def hold(owner: type, name: str) -> asyncio.Event:
        """Make a method wait until the returned event is set."""
        may_run = asyncio.Event()
        method = getattr(owner, name)

        async def wait_and_run(*arguments: object) -> Any:
            await may_run.wait()
            return await method(*arguments)

        monkeypatch.setattr(owner, name, wait_and_run)
        return may_run

    database = migrated_database
    async with running(local_config("old", Role.READ_REPLICA, database)) as old:
        cache = CacheSettings(max_size=8 * MIB)
        config = local_config("new", Role.READ_REPLICA, database, old, cache=cache)
        async with running(config):
            pass
        inflate = run_sql(f"CREATE TABLE filler AS SELECT zeroblob({cache.max_size})")
        inflate(cache_path(Path(config.data_dir), config.metastore_read_replica_uri))
        may_discard = hold(CacheContents, "decide")
        may_load = hold(SyncSession, "recover")
        async with running(config, is_ready=False) as new:
            await wait_for_problem(new, ProblemCode.CACHE_REBUILD_PENDING)
            await wait_for_problem(new, ProblemCode.WARMING_UP)
            assert new.state.upstreams[0].report.has_cache
            may_discard.set()
            await wait_for_problem(new, ProblemCode.CACHE_LOADING)
            assert not new.state.is_ready
            may_load.set()
            await until(lambda: new.state.is_ready)
            assert new.state.upstreams[0].report.has_cache


async def test_node_with_the_uri_of_an_empty_database_never_serves_it_once_ready(
    migrated_database: ScratchDatabase, clean_database: ScratchDatabase
) -> None:
    config = local_config("primary", Role.METASTORE, migrated_database, heartbeat_interval=0.1)
    async with running(config) as primary:
        index_uid = await create_splits(address(primary), migrated_database, "logs", 3)
        await until(lambda: primary.state.upstreams[0].report.database.writes_heartbeat)
        # The cache is loaded before the node finds the primary node, and looks fresh.
        config = local_config("new", Role.READ_REPLICA, max_lag=600.0)
        config = with_uri(config, clean_database.primary_uri)
        async with running(config):
            pass
        config = replace(config, peer_seeds=(primary.components.membership.gossip_address,))
        async with running(config, is_ready=False) as new:
            await until(lambda: new.state.is_ready)
            assert len((await search(address(new), index_uid)).split_ids) == 3
            await wait_for_problem(new, ProblemCode.DATABASE_DIVERGED)


async def test_briefly_losing_a_waiting_peer_does_not_make_a_new_node_ready(
    migrated_database: ScratchDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    database = migrated_database
    async with (
        running(local_config("primary", Role.METASTORE, database)) as primary,
        AsyncExitStack() as old_node,
    ):
        index_uid = await create_splits(address(primary), database, "logs", 3)
        config = local_config("old", Role.READ_REPLICA, database, primary)
        old = await old_node.enter_async_context(running(config))
        await wait_until_cached(address(old), index_uid, 3)
        await database.execute("TRUNCATE splits")
        await wait_for_problem(old, ProblemCode.CACHE_WAITING)
        config = local_config("new", Role.READ_REPLICA, database, primary)
        async with running(config, is_ready=False) as new:
            await wait_for_problem(new, ProblemCode.PEER_CACHE_WAITING)
            assert new.state.upstreams[0].report.cache.has_synced
            await old_node.aclose()
            await until(lambda: not new.state.report.peers.serving_replicas)
            assert not new.state.is_ready
            monkeypatch.setattr(state_tracker, "FROZEN_PEER_TIMEOUT_SECONDS", 0.0)
            await until(lambda: new.state.is_ready)
