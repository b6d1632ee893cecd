"""The shard RPCs on a queue source, which has one shard for each file."""

from __future__ import annotations

import pytest

from proxy.metastore.statements import statement
from proxy.postgres import QueryRunner
from tests.metastore.support import UID, insert_splits

SHARDS = 3000


@pytest.mark.parametrize("max_count", [SHARDS, SHARDS - 25])
async def test_pruning_does_not_rescan_shards_that_exceed_work_mem(
    runner: QueryRunner, max_count: int
) -> None:
    await insert_splits(runner, [])
    await runner.execute(
        "INSERT INTO shards (index_uid, source_id, shard_id, leader_id, doc_mapping_uid,"
        " update_timestamp) SELECT $1, 'sqs', lpad(n::text, 150, '0'), '', '', to_timestamp(n / 10)"
        " FROM generate_series(1, $2::int) AS n",
        UID,
        SHARDS,
    )
    async with runner.transaction() as connection:
        await connection.execute("ANALYZE shards; SET LOCAL work_mem = '64kB'")
        sql = f"EXPLAIN (ANALYZE, TIMING OFF) {statement('shards/prune_count')}"
        plan = "\n".join(row[0] for row in await connection.fetch(sql, UID, "sqs", max_count))
    assert f"loops={SHARDS}" not in plan
    rows = await runner.fetch("SELECT shard_id::int FROM shards ORDER BY 1")
    assert [row[0] for row in rows] == list(range(SHARDS - max_count + 1, SHARDS + 1))
