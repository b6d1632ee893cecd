"""A new primary node stays off an empty database while another primary node has splits."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import asyncpg
import pytest
from msgspec.structs import replace

from proxy.cli.demo.processes import free_port
from proxy.replication import monitor
from proxy.roles import Role
from proxy.upstream import primary_nodes
from tests.cache.replacement import dump, restore
from tests.server.support import create_splits, search
from tests.support.http import get
from tests.support.local import address, local_config, running, with_uri
from tests.support.postgres import create_schema, scratch_database
from tests.support.relay import Relay
from tests.support.waiting import until

COUNT_TABLES = "SELECT count(*) FROM pg_tables WHERE schemaname = 'public'"


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr(monitor, "STARTUP_RETRY_INTERVAL_SECONDS", 0.05)


@pytest.fixture
async def empty_database(pg):
    async with scratch_database(pg) as database:
        yield database


@pytest.fixture
async def old(migrated_database):
    async with running(local_config("old", Role.METASTORE, migrated_database)) as node:
        await create_splits(address(node), migrated_database, "logs", 3)
        yield node


def codes(node):
    return [problem.code for problem in node.state.problems]


async def wait_until_refused(node):
    await until(lambda: "database_empty" in codes(node) or node.state.is_ready, lambda: codes(node))
    assert not node.state.is_ready


@pytest.mark.parametrize("has_tables", [False, True])
async def test_node_stays_unready_and_says_why(old, empty_database, has_tables):
    if has_tables:
        await create_schema(empty_database.primary_uri)
    tables = await empty_database.value(COUNT_TABLES)
    config = local_config("new", Role.METASTORE, empty_database, old)
    async with running(config, is_ready=False) as new:
        await wait_until_refused(new)
        response = await get(f"http://127.0.0.1:{new.http.port}/health/readyz")
        assert response.status == 503
        assert f"/{empty_database.name} has no index" in response.body
        assert empty_database.pair.password not in response.body
        await until(lambda: "database_empty" in str(old.status.read().diagnostics))
        assert old.state.is_ready
    assert await empty_database.value(COUNT_TABLES) == tables


async def test_node_waits_for_a_restore_even_after_its_peer_has_stopped(
    migrated_database, empty_database
):
    async with AsyncExitStack() as old_node:
        config = local_config("old", Role.METASTORE, migrated_database)
        old = await old_node.enter_async_context(running(config))
        await create_splits(address(old), migrated_database, "logs", 3)
        config = local_config("new", Role.METASTORE, empty_database, old)
        async with running(config, is_ready=False) as new:
            await wait_until_refused(new)
            await old_node.aclose()
            await until(lambda: not new.state.report.has_writable_peer)
            await asyncio.sleep(0.3)
            assert "database_empty" in codes(new)

            server = migrated_database.pair.primary
            path = await dump(server, migrated_database.name)
            await restore(server, empty_database.name, path, "--single-transaction")
            await until(lambda: new.state.is_ready, lambda: codes(new))


async def test_failed_check_is_repeated(old, empty_database, monkeypatch):
    failures = [ConnectionResetError()]
    has_indexes = monitor.has_indexes

    async def fail_once(connection):
        if failures:
            raise failures.pop()
        return await has_indexes(connection)

    monkeypatch.setattr(monitor, "has_indexes", fail_once)
    config = local_config("new", Role.METASTORE, empty_database, old)
    async with running(config, is_ready=False) as new:
        await wait_until_refused(new)
    assert await empty_database.value(COUNT_TABLES) == 0


async def test_node_follows_an_address_that_is_corrected(migrated_database, module_pair):
    database = migrated_database
    wrong = module_pair.primary
    await wrong.execute(f"CREATE DATABASE {database.name}")
    async with (
        running(local_config("old", Role.METASTORE, database)) as old,
        Relay(f"127.0.0.1:{wrong.port}") as relay,
    ):
        index_uid = await create_splits(address(old), database, "logs", 3)
        right_address = f"127.0.0.1:{database.pair.primary.port}"
        uri = database.primary_uri.replace(right_address, relay.address)
        config = with_uri(local_config("new", Role.METASTORE, None, old), uri)
        async with running(config, is_ready=False) as new:
            await wait_until_refused(new)
            relay.targets = [right_address]
            await until(lambda: new.state.is_ready, lambda: codes(new))
            assert len((await search(address(new), index_uid)).split_ids) == 3


@pytest.mark.parametrize("returns", [True, False], ids=["failover", "wrong URI"])
async def test_node_waits_briefly_for_a_peer_without_a_database(
    migrated_database, empty_database, monkeypatch, returns
):
    if not returns:
        monkeypatch.setattr(primary_nodes, "FAILING_NODE_TIMEOUT_SECONDS", 0.1)
    monkeypatch.setattr(primary_nodes, "DISCOVERY_TIMEOUT_SECONDS", 0.5)
    server = f"127.0.0.1:{migrated_database.pair.primary.port}"
    async with Relay(server) as relay:
        uri = migrated_database.primary_uri.replace(server, relay.address)
        async with running(with_uri(local_config("old", Role.METASTORE), uri)) as old:
            await create_splits(address(old), migrated_database, "logs", 3)
            relay.targets = [f"127.0.0.1:{free_port()}"]
            await relay.disconnect()
            await until(lambda: not old.state.is_ready)
            config = local_config("new", Role.METASTORE, empty_database, old)
            async with running(config, is_ready=False) as new:
                if returns:
                    await asyncio.sleep(1.5)
                    relay.targets = [server]
                    await wait_until_refused(new)
                else:
                    await until(lambda: new.state.is_ready, lambda: codes(new))


@pytest.mark.slow
async def test_nodes_of_a_new_cluster_do_not_wait_for_each_other(empty_database):
    first = local_config("first", Role.METASTORE, empty_database)
    second = local_config("second", Role.METASTORE, empty_database)
    seeds = tuple(f"127.0.0.1:{config.gossip_listen_port}" for config in (first, second))
    async with (
        running(replace(first, peer_seeds=seeds), is_ready=False) as one,
        running(replace(second, peer_seeds=seeds), is_ready=False) as other,
    ):
        await until(lambda: one.state.is_ready and other.state.is_ready, timeout=30)


async def test_cluster_without_splits_has_nothing_to_lose(migrated_database, empty_database):
    async with running(local_config("old", Role.METASTORE, migrated_database)) as old:
        await create_splits(address(old), migrated_database, "logs", 0)
        async with running(local_config("new", Role.METASTORE, empty_database, old)):
            assert await empty_database.value(COUNT_TABLES) > 0


async def test_rollout_can_correct_a_wrong_database_that_has_splits(old, empty_database):
    async with running(local_config("alone", Role.METASTORE, empty_database)) as alone:
        await create_splits(address(alone), empty_database, "other", 1)
    async with running(local_config("new", Role.METASTORE, empty_database, old)) as new:
        assert new.state.is_ready


async def test_lock_on_the_indexes_is_not_taken_for_an_empty_database(old, migrated_database):
    connection = await asyncpg.connect(migrated_database.primary_uri)
    try:
        await connection.execute("BEGIN; LOCK indexes")
        config = local_config("new", Role.METASTORE, migrated_database, old)
        async with running(config, is_ready=False) as new:
            await until(lambda: "lock_wait" in codes(new), lambda: codes(new))
            await connection.execute("COMMIT")
            await until(lambda: new.state.is_ready, lambda: codes(new))
    finally:
        await connection.close()
