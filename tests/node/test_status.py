"""What the status of running nodes says after their database or its URI has changed."""

from __future__ import annotations

from pathlib import Path

from proxy.cache.file import cache_path
from proxy.problems import ProblemCode
from proxy.roles import Role
from tests.node.test_rollout import wait_for_problem, with_uri
from tests.support.local import local_config, running
from tests.support.postgres import Credentials, ScratchDatabase
from tests.support.waiting import until


async def test_cache_file_of_the_previous_user_is_named_and_kept(
    migrated_database: ScratchDatabase, readonly_user: Credentials
) -> None:
    config = local_config("replica", Role.READ_REPLICA, migrated_database)
    async with running(config) as node:
        await until(lambda: node.state.report.upstreams[0].has_cache)
    old_path = cache_path(Path(config.data_dir), config.metastore_read_replica_uri)
    contents = old_path.read_bytes()

    async with running(with_uri(config, migrated_database.uris_for(readonly_user)[0])) as node:
        code = ProblemCode.CACHE_FILE_UNUSED
        await wait_for_problem(node, code)
        (diagnostic,) = (item for item in node.status.read().diagnostics if item.code is code)
        assert diagnostic.details == [f"replica: {old_path.with_suffix('')}.*"]
        assert old_path.read_bytes() == contents

        old_path.unlink()
        await until(lambda: all(problem.code is not code for problem in node.state.problems))
