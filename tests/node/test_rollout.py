"""A node with the wrong credentials must not be ready while a working one could be replaced."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from proxy.config import NodeConfig, parse_postgres_uri
from proxy.node.lifecycle import Node
from proxy.problems import ProblemCode
from proxy.roles import Role
from tests.support.local import local_config, running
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
            await until(lambda: new.state.is_in_service and new.state.can_read == has_cache)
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
            await until(lambda: not first.state.is_in_service and not second.state.is_ready)
            await database.execute(
                f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {readonly_user.user}"
            )
            await until(lambda: first.state.is_ready, lambda: first.state.problems)
