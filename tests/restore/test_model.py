"""Restores the cache of a random history into a random earlier state, with random interruptions.

Set `METASTORE_PROXY_TEST_SEQUENCES` to change the number of histories.
"""

from __future__ import annotations

import functools
import inspect
import json
import os
import re
import time
from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any

import grpc
import pytest

from proxy.cache.records import BackupTable
from proxy.restore import index_restore, target
from proxy.restore.split_merge import SplitAction, decide
from proxy.roles import Role
from proxy.rpcs import RPCS
from tests.cache.support import MetastoreWriter, response
from tests.cache.test_backup_poller import until_equal
from tests.contract.checker import Request
from tests.contract.test_random_calls import (
    INDEX_IDS,
    SEQUENCES_VARIABLE,
    SOURCE_IDS,
    SPLIT_IDS,
    RequestGenerator,
    reset_metastore,
)
from tests.restore.conftest import Dump, Scenario, select
from tests.support.documents import CREATED, Document, compact, immature, split_query, uid_message
from tests.support.local import address, local_config, running
from tests.support.metastore import MetastoreDriver, empty_tables
from tests.support.postgres import ScratchDatabase
from tests.support.waiting import until

pytestmark = pytest.mark.background

STEPS = 60
# Every column but the document, whose `create_timestamp` the column overrides.
PUBLISHED_ROWS = """
    SELECT (to_jsonb(splits) - 'split_metadata_json')::text FROM splits
    WHERE index_uid = $1 AND split_state = 'Published' ORDER BY 1
"""
INDEX_ROWS = """
    SELECT index_id, concat(
        indexes,
        (SELECT string_agg(splits::text, '' ORDER BY split_id) FILTER (
            WHERE split_state <> 'MarkedForDeletion'
        ) FROM splits WHERE index_uid = indexes.index_uid),
        (SELECT string_agg(shards::text, '' ORDER BY shards) FROM shards
            WHERE index_uid = indexes.index_uid),
        (SELECT string_agg(delete_tasks::text, '' ORDER BY opstamp) FROM delete_tasks
            WHERE index_uid = indexes.index_uid)
    ) FROM indexes
"""


class WriteGenerator(RequestGenerator):
    """Generates writes to the tables that a restore covers, with more variety in the splits."""

    def draw(self) -> Request:
        if self.rng.randrange(15) == 0:
            fields = {"split_ids": SPLIT_IDS, "delete_opstamp": self.rng.randrange(20)}
            return self.checker.request("UpdateSplitsDeleteOpstamp", index_uid=self.uid(), **fields)
        while True:
            rpc, request = super().draw()
            if not RPCS[rpc].is_read and not re.search("Metrics|Sketch", rpc):
                return rpc, request

    def stage_splits(self, family: str) -> Document:
        fields = super().stage_splits(family)
        splits = json.loads(fields.get("split_metadata_list_serialized_json", "[]"))
        for split in splits:
            split["maturity"] = self.rng.choice([{"type": "mature"}, immature(5500)])
            split["time_range"] = self.rng.choice([None, {"start": -5, "end": 2**62}])
            split["tags"] += self.rng.choice([[], [f"tenant:{number}" for number in range(40)]])
        if splits:
            fields["split_metadata_list_serialized_json"] = compact(splits)
        return fields


class Killer:
    """Drops the restore's connection after a number of operations, as if its process had died."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.remaining = -1
        for name, method in inspect.getmembers(target.Target, inspect.iscoroutinefunction):
            monkeypatch.setattr(target.Target, name, self._counting(method))

    def _counting(self, method: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(method)
        async def wrapper(instance: target.Target, *args: Any, **kwargs: Any) -> Any:
            result = await method(instance, *args, **kwargs)
            self.remaining -= 1
            if self.remaining == 0:
                instance._connection.terminate()  # noqa: SLF001
            return result

        return wrapper


async def read_everything(metastore: MetastoreWriter, index_uids: list[str]) -> list[object]:
    """Return the results of the read RPCs for some indexes, apart from unpublished splits."""
    read = functools.partial(response, metastore.primary)
    results: list[object] = [await metastore.write("GetClusterIdentity")]
    for index_uid in index_uids:
        uid = uid_message(index_uid)
        results += [
            await read("IndexMetadata", index_uid=uid),
            await read("IndexesMetadata", subrequests=[{"index_id": uid.index_id}]),
            await read("ListIndexesMetadata", index_id_patterns=[uid.index_id]),
            await metastore.write("ListDeleteTasks", index_uid=uid),
            await metastore.write("LastDeleteOpstamp", index_uid=uid),
            await select(metastore, PUBLISHED_ROWS, index_uid),
        ]
        stale = await metastore.write(
            "ListStaleSplits", index_uid=uid, delete_opstamp=3, num_splits=100
        )
        results.append(sorted(map(compact, json.loads(stale.splits_serialized_json))))
        sources = [{"index_uid": uid, "source_id": name} for name in SOURCE_IDS]
        results.append(await metastore.write("ListShards", subrequests=sources))
        stats = await metastore.write("ListIndexStats", index_id_patterns=[uid.index_id])
        results += [index.published for index in stats.index_stats]
        for mature in ("Unbounded", {"Included": CREATED + 4}, {"Included": CREATED + 5}):
            query = split_query(index_uids=[index_uid], split_states=["Published"], mature=mature)
            splits = await read("ListSplits", query_json=compact(query))
            assert isinstance(splits, list), splits
            results.append(splits)
    return results


async def write_history(scenario: Scenario, driver: MetastoreDriver, rng: Random) -> Dump:
    """Save the cache of a random history, and return a dump from some point in it."""
    await empty_tables(driver.sql)
    dump = await scenario.dump()
    checker = await reset_metastore([driver])
    await driver.call("GetClusterIdentity")
    generator = WriteGenerator(checker)
    generator.rng = rng
    dump_step = rng.randrange(-STEPS // 5, STEPS)
    async with scenario.original.synced_cache(reconcile_interval=0.05) as cache:
        for step in range(STEPS):
            await checker.call_concurrently(generator.draw())
            if step == dump_step:
                dump = await scenario.dump()
        # Polls cannot see every deleted row, so wait for a whole reconciliation.
        await scenario.original.sync(cache)
        now = time.time()
        await until(lambda: cache.status.last_reconciliation > now)
        for table in BackupTable:
            await until_equal(scenario.original, table)
        await scenario.save_live_cache()
    return dump


async def mark_lost_publishes(scenario: Scenario) -> bool:
    """As the janitor would, mark the staged splits that were published later. Return if any."""
    sql = "SELECT index_uid, split_id FROM splits WHERE split_state = $1"
    staged = set(await select(scenario.target, sql, "Staged"))
    lost = staged.intersection(await select(scenario.original, sql, "Published"))
    for index_uid, split_id in lost:
        uid = uid_message(index_uid)
        await scenario.target.write("MarkSplitsForDeletion", index_uid=uid, split_ids=[split_id])
    return bool(lost)


async def check_restore(scenario: Scenario, killer: Killer, rng: Random) -> int:
    """Restore until a run is not killed, check the result, and return the number of kills."""
    original_uids = dict(await select(scenario.original, "SELECT index_id, index_uid FROM indexes"))
    earlier_uids = dict(await select(scenario.target, "SELECT index_id, index_uid FROM indexes"))
    earlier_splits = set(await select(scenario.target, "SELECT split_id FROM splits"))
    has_marks = rng.random() < 0.5 and await mark_lost_publishes(scenario)
    # Otherwise, only an index that was deleted and created again needs --force.
    is_recreated = any(earlier_uids.get(key, uid) != uid for key, uid in original_uids.items())
    options = ["--yes", "--force"] if has_marks or is_recreated else ["--yes"]
    before = dict(await select(scenario.target, INDEX_ROWS))
    interrupted = []
    while True:
        killer.remaining = rng.randrange(1, 50)
        result = await scenario.run("restore", str(scenario.path), *options)
        if result.status == 0:
            break
        assert killer.remaining <= 0, result
        assert "can be rerun" in result.err
        interrupted.append(dict(await select(scenario.target, INDEX_ROWS)))
    killer.remaining = -1

    after = dict(await select(scenario.target, INDEX_ROWS))
    for index_id in INDEX_IDS:
        for state in interrupted:
            assert state.get(index_id) in (before.get(index_id), after.get(index_id))
        if index_id not in original_uids:
            assert after.get(index_id) == before.get(index_id)
    assert set(await select(scenario.target, "SELECT split_id FROM splits")) >= earlier_splits
    uids = sorted(original_uids.values())
    expected = await read_everything(scenario.original, uids)
    assert await read_everything(scenario.target, uids) == expected
    templates = "SELECT index_templates::text FROM index_templates"
    assert {*await select(scenario.target, templates)} >= {
        *await select(scenario.original, templates)
    }

    contents = await scenario.contents()
    await scenario.restore("--yes")
    assert await scenario.contents() == contents
    ((highest,),) = await select(
        scenario.original,
        "SELECT greatest(0, (SELECT max(opstamp) FROM delete_tasks), max(delete_opstamp))"
        " FROM splits WHERE split_state = 'Published'",
    )
    for uid in uids[:1]:
        task = await scenario.target.write("CreateDeleteTask", index_uid=uid_message(uid))
        assert task.opstamp > highest
    return len(interrupted)


async def test_restore_matches_the_original(
    scenario: Scenario, migrated_database: ScratchDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    actions: Counter[SplitAction] = Counter()

    def counting_decide(*arguments: Any) -> SplitAction:
        action = decide(*arguments)
        actions[action] += 1
        return action

    monkeypatch.setattr(index_restore, "decide", counting_decide)
    monkeypatch.setattr(index_restore, "BATCH_ROWS", 2)
    monkeypatch.setattr(target, "CURSOR_ROWS", 2)
    killer = Killer(monkeypatch)
    kills = 0
    async with (
        running(local_config("metastore-1", Role.METASTORE, migrated_database)) as node,
        grpc.aio.insecure_channel(address(node)) as channel,
        migrated_database.pair.primary.connection(migrated_database.name) as connection,
    ):
        for seed in range(int(os.environ.get(SEQUENCES_VARIABLE, "8"))):
            rng = Random(seed)
            try:
                dump = await write_history(scenario, MetastoreDriver(channel, connection), rng)
                await scenario.load(dump)
                kills += await check_restore(scenario, killer, rng)
            except AssertionError as error:
                error.add_note(f"seed {seed}")
                raise
    # Guard against a weak generator.
    assert kills > 0
    changes = {SplitAction.ADD, SplitAction.UNMARK, SplitAction.REFRESH, SplitAction.RETIRE}
    assert actions.keys() >= changes, actions
