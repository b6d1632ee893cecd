"""Restores the cache of a random history into earlier, later and diverged states.

Set `METASTORE_PROXY_TEST_SEQUENCES` to change the number of histories.
"""

from __future__ import annotations

import functools
import inspect
import json
import math
import os
import re
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any

import grpc
import pytest

from proxy.cache.records import BackupTable
from proxy.restore import index_restore, split_merge, target
from proxy.restore.split_merge import SplitAction, decide
from proxy.roles import Role
from proxy.rpcs import RPCS
from tests.cache.support import MetastoreWriter, response
from tests.cache.sync.test_backup_poller import INSERT_SHARDS, until_equal
from tests.contract.checker import Request
from tests.contract.test_random_calls import (
    INDEX_IDS,
    SEQUENCES_VARIABLE,
    SPLIT_IDS,
    RequestGenerator,
    reset_metastore,
)
from tests.restore.conftest import Dump, Scenario, select
from tests.support.documents import (
    CREATED,
    Document,
    compact,
    immature,
    split_query,
    uid_message,
    uid_text,
)
from tests.support.local import address, local_config, running
from tests.support.metastore import MetastoreDriver, empty_tables
from tests.support.postgres import ScratchDatabase
from tests.support.waiting import until

pytestmark = pytest.mark.slow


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
        by_id, _ = await read("IndexesMetadata", subrequests=[{"index_id": uid.index_id}])
        listed, _ = await read("ListIndexesMetadata", index_id_patterns=[uid.index_id])
        indexes = [await read("IndexMetadata", index_uid=uid), *by_id, *listed]
        for index in indexes:
            # `check_no_harm` covers what a restore may keep from the target.
            del index["index_config"]["retention"], index["sources"], index["checkpoint"]
        results += [
            *indexes,
            await metastore.write("ListDeleteTasks", index_uid=uid),
            await metastore.write("LastDeleteOpstamp", index_uid=uid),
            await select(metastore, PUBLISHED_ROWS, index_uid),
        ]
        stale = await metastore.write(
            "ListStaleSplits", index_uid=uid, delete_opstamp=3, num_splits=100
        )
        results.append(sorted(map(compact, json.loads(stale.splits_serialized_json))))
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


async def write_newer_work(metastore: MetastoreWriter, index_uid: str, rng: Random) -> None:
    """Publish, merge, mark and delete splits, as a Quickwit that reached the target would."""
    uid = uid_message(index_uid)
    sql = "SELECT split_id FROM splits WHERE index_uid = $1 AND split_state = $2 ORDER BY 1"

    async def sample(state: str) -> list[str]:
        return [
            key for (key,) in await select(metastore, sql, index_uid, state) if rng.random() < 0.3
        ]

    await metastore.execute(f"{INSERT_SHARDS} ON CONFLICT DO NOTHING", index_uid, 3)
    for number in range(rng.randrange(1, 4)):
        marked = await sample("Published")
        await metastore.write("MarkSplitsForDeletion", index_uid=uid, split_ids=marked)
        await metastore.publish(uid, f"newer-{number}", replaced=await sample("Published"))
        deleted = await sample("MarkedForDeletion")
        await metastore.write("DeleteSplits", index_uid=uid, split_ids=deleted)


@dataclass
class State:
    """What the rules of a restore are about. Splits are pairs of an index ID and a split ID."""

    published: set[tuple]
    marked: set[tuple]
    shards: dict[tuple, str]
    indexes: dict[str, Document]

    @classmethod
    async def read(cls, metastore: MetastoreWriter) -> State:
        splits = "SELECT split_part(index_uid, ':', 1), split_id FROM splits WHERE split_state = $1"
        shards = "SELECT (index_uid, source_id, shard_id), shards::text FROM shards"
        indexes = await select(metastore, "SELECT index_id, index_metadata_json FROM indexes")
        return cls(
            published=set(await select(metastore, splits, "Published")),
            marked=set(await select(metastore, splits, "MarkedForDeletion")),
            shards=dict(await select(metastore, shards)),
            indexes={index_id: json.loads(text) for index_id, text in indexes},
        )


def retention_days(index: Document) -> float:
    retention = index["index_config"]["retention"]
    return math.inf if retention is None else int(retention["period"].removesuffix(" days"))


def check_no_harm(saved: State, before: State, after: State) -> None:
    assert after.marked <= before.marked
    newer = {split for split in before.published if split[1].startswith("newer")}
    assert after.published >= newer | (saved.published - before.marked)
    assert {
        split for split in after.published if split[0] in saved.indexes
    } <= newer | saved.published
    uids = {index["index_uid"] for index in after.indexes.values()}
    kept_shards = {key: row for key, row in before.shards.items() if key[0] in uids}
    assert after.shards == kept_shards | saved.shards
    for index_id, index in saved.indexes.items():
        earlier = before.indexes.get(index_id, index)
        restored = after.indexes[index_id]
        assert retention_days(restored) == max(retention_days(index), retention_days(earlier))
        saved_ids = {source["source_id"] for source in index["sources"]}
        kept = [
            source | {"enabled": source["enabled"] and source["source_type"] == "ingest"}
            for source in sorted(earlier["sources"], key=lambda source: source["source_id"])
            if source["source_id"] not in saved_ids
        ]
        assert restored["sources"] == index["sources"] + kept
        empty = {source["source_id"]: {} for source in kept}
        assert restored["checkpoint"] == index["checkpoint"] | empty


async def check_newer_target(scenario: Scenario, rng: Random) -> None:
    """Let Quickwit write to one of the target's indexes, and restore without and with --force."""
    saved = await State.read(scenario.original)
    if not saved.indexes:
        return
    index_id = rng.choice(sorted(saved.indexes))
    uids = dict(await select(scenario.target, "SELECT index_id, index_uid FROM indexes"))
    index_uid = uids.get(index_id) or uid_text(await scenario.target.create_index(index_id))
    await write_newer_work(scenario.target, index_uid, rng)
    before = await State.read(scenario.target)
    await scenario.refused()
    result = await scenario.run("restore", str(scenario.path), "--yes", "--force")
    assert result.status == (1 if "without a replacement" in result.out else 0), result
    check_no_harm(saved, before, await State.read(scenario.target))


async def check_earlier_target(scenario: Scenario, killer: Killer, rng: Random) -> int:
    """Restore until a run is not killed, check the result, and return the number of kills."""
    original_uids = dict(await select(scenario.original, "SELECT index_id, index_uid FROM indexes"))
    has_marks = rng.random() < 0.5 and await mark_lost_publishes(scenario)
    earlier = await State.read(scenario.target)
    # Histories also recreate indexes, drop most of their documents and reset their sources.
    plan = await scenario.run("restore", str(scenario.path))
    assert ("Quickwit has written" in plan.out) == has_marks, plan
    options = ["--yes"]
    if plan.status != 0:
        await scenario.refused()
        options.append("--force")
    before = dict(await select(scenario.target, INDEX_ROWS))
    interrupted = []
    while True:
        killer.remaining = rng.randrange(1, 80)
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
    saved = await State.read(scenario.original)
    check_no_harm(saved, earlier, await State.read(scenario.target))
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
    # A whole history is shorter than the margin, which has its own tests.
    monkeypatch.setattr(split_merge, "COMMIT_MARGIN_MICROSECONDS", 0)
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
                kills += await check_earlier_target(scenario, killer, rng)
                # Newer work makes the first a diverged state, and the second a later one.
                for base in (dump, await scenario.dump()):
                    await scenario.load(base)
                    await check_newer_target(scenario, rng)
            except AssertionError as error:
                error.add_note(f"seed {seed}")
                raise
    # Guard against a weak generator.
    assert kills > 0
    assert actions.keys() == set(SplitAction) - {SplitAction.MALFORMED}, actions
