"""A restore does no harm, even with the wrong file or the wrong target."""

from __future__ import annotations

import time

import pytest

from proxy import errors
from proxy.proto.quickwit.common_pb2 import IndexUid
from tests.cache.support import MetastoreWriter
from tests.restore.conftest import Scenario, backdate, select
from tests.restore.test_restore import MARKED, PUBLISHED, SHARDS, advance, create_index, metadata
from tests.support.documents import compact, delta, index_config, offset, source_config
from tests.support.requests import template


def days_ago(days: int) -> dict[str, int]:
    timestamp = int(time.time()) - days * 86_400
    return {"start": timestamp - 3600, "end": timestamp}


async def set_retention(metastore: MetastoreWriter, uid: IndexUid, period: str | None) -> None:
    config = index_config(uid.index_id)
    sections = ("search_settings", "indexing_settings", "doc_mapping", "ingest_settings")
    fields = {f"{section}_json": compact(config[section]) for section in sections}
    policy = None if period is None else compact({"period": period})
    await metastore.write("UpdateIndex", index_uid=uid, retention_policy_json_opt=policy, **fields)


@pytest.mark.parametrize("later_splits", [[], ["later"]])
async def test_cache_that_followed_a_delete(scenario: Scenario, later_splits: list[str]) -> None:
    original = scenario.original
    uid = await original.create_index()
    await original.publish(uid, "a", "b", "c", num_docs=100, time_range=days_ago(1))
    await scenario.load_old_dump()
    await original.execute("DELETE FROM splits")
    await original.publish(uid, *later_splits, num_docs=1000, time_range=days_ago(0))
    await scenario.save()
    assert "it would lose 300 of its 300 unexpired documents" in await scenario.refused()
    await scenario.restore("--yes", "--force")
    # The janitor deletes only files that have a row.
    assert await scenario.states() == dict.fromkeys(later_splits, PUBLISHED)


async def test_expired_and_merged_splits_are_no_loss(scenario: Scenario) -> None:
    original = scenario.original
    uid = await original.create_index()
    await original.publish(uid, "expired", num_docs=1000, time_range=days_ago(91))
    await original.publish(uid, "a", "b", time_range=days_ago(1))
    await scenario.load_old_dump()
    await original.write("MarkSplitsForDeletion", index_uid=uid, split_ids=["expired"])
    await original.publish(uid, "merged", replaced=["a", "b"], num_docs=20, time_range=days_ago(1))
    await scenario.save()
    await set_retention(scenario.target, uid, "1 year")
    await scenario.refused()
    await set_retention(scenario.target, uid, "90 days")
    await scenario.restore("--yes")
    assert await scenario.states() == {"merged": PUBLISHED}


async def test_old_file_and_healthy_database(scenario: Scenario) -> None:
    # The retention period in the file, in the target, and after a forced restore.
    periods = {
        "extended": ("5 days", "90 days", "90 days"),
        "removed": ("5 days", None, None),
        "shortened": ("3 months", "90 days", "3 months"),
        "added": (None, "5 days", None),
        "forever": ("100 years", "5 days", "100 years"),
        "unknown-unit": ("5ns", "1y", "1y"),
    }
    uids = {index_id: await scenario.original.create_index(index_id) for index_id in periods}
    await scenario.load_old_dump()
    for index_id, (saved, stored, _) in periods.items():
        await set_retention(scenario.original, uids[index_id], saved)
        await set_retention(scenario.target, uids[index_id], stored)
    await scenario.save()
    await scenario.target.publish(uids["unknown-unit"], "newer")
    await scenario.refused()
    out = (await scenario.restore("--yes", "--force")).out
    assert "`extended`: it keeps the target's retention period (90 days)" in out
    for index_id, (_, _, expected) in periods.items():
        retention = (await metadata(scenario.target, index_id))["index_config"]["retention"]
        assert retention == (None if expected is None else {"period": expected})


@pytest.mark.parametrize(("inputs", "duration_seconds"), [([], 30), (["a", "b"], 30), (["a"], 900)])
async def test_publish_that_spans_the_last_sync(
    scenario: Scenario, inputs: list[str], duration_seconds: int
) -> None:
    uid = await scenario.original.create_index()
    await scenario.original.publish(uid, "a", "b")
    await scenario.load_old_dump()
    await scenario.save()
    await scenario.target.publish(uid, "0-late", replaced=inputs)
    await backdate(scenario.target, duration_seconds)
    assert "Quickwit has written" in await scenario.refused()
    await scenario.restore("--yes", "--force")
    expected = dict.fromkeys(["0-late", "a", "b"], PUBLISHED) | dict.fromkeys(inputs, MARKED)
    assert await scenario.states() == expected


async def test_every_kind_of_write_is_newer_work(scenario: Scenario) -> None:
    uid = await create_index(scenario.original)
    await scenario.original.publish(uid, "a")
    await scenario.save()
    target = scenario.target
    opstamp = {"split_ids": ["a"], "delete_opstamp": 1}
    for write in (
        lambda: target.stage(uid, "staged"),
        lambda: target.write("CreateDeleteTask", index_uid=uid),
        lambda: target.write("UpdateSplitsDeleteOpstamp", index_uid=uid, **opstamp),
        lambda: advance(target, uid, "kafka", first=1),
        lambda: advance(target, uid, "ingest", shard=1),
    ):
        await scenario.load(await scenario.dump())
        await scenario.restore()
        await write()
        await scenario.refused()


async def test_positions_whose_splits_are_gone_are_replayed(scenario: Scenario) -> None:
    uid = await create_index(scenario.original)
    await advance(scenario.original, uid, "kafka", first=520)
    await scenario.load_old_dump()
    await scenario.save()
    target = scenario.target
    added = compact(source_config("added"))
    await target.write("AddSource", index_uid=uid, source_config_json=added)
    for source_id in ("kafka", "ingest", "added"):
        await advance(target, uid, source_id, first=680)
    await target.publish(uid, "newer")
    out = (await scenario.restore("--yes", "--force")).out
    assert "source `kafka` would go back" in out
    assert "source `added` is only in the target, so it is disabled" in out
    checkpoint = {"kafka": {"first": offset(520)}, "ingest": {}, "added": {}}
    assert (await metadata(target))["checkpoint"] == checkpoint
    assert await select(target, SHARDS) == [("1", "")]


async def publish_range(
    metastore: MetastoreWriter, uid: IndexUid, source_id: str, start: str, end: str
) -> None:
    await metastore.write(
        "PublishSplits",
        index_uid=uid,
        index_checkpoint_delta_json_opt=delta(source_id, {"1": (start, end)}),
        publish_token_opt="token" if source_id == "ingest" else None,
    )


async def add_source(metastore: MetastoreWriter, uid: IndexUid, source_type: str) -> str:
    source_id = f"{source_type}-source"
    source = source_config(source_id) | {"source_type": source_type}
    await metastore.write("AddSource", index_uid=uid, source_config_json=compact(source))
    return source_id


async def test_skipped_positions_are_logged(
    harness: MetastoreWriter, caplog: pytest.LogCaptureFixture
) -> None:
    uid = await create_index(harness)
    types = ("file", "pubsub", "ingest-api", "ingest-cli", "vec", "void", "unknown")
    source_ids = [await add_source(harness, uid, source_type) for source_type in types]
    for source_id in ("ingest", *source_ids):
        caplog.clear()
        for interval in (("", "10"), ("10", "20"), ("25", "30")):
            await publish_range(harness, uid, source_id, *interval)
        (record,) = (item for item in caplog.records if "skipped source positions" in item.message)
        assert (record.index, record.source) == ("logs", source_id)
        assert record.partitions == {"1": "(20, 25]"}


async def test_replayable_sources_cannot_skip_positions(harness: MetastoreWriter) -> None:
    uid = await harness.create_index()
    for source_type in ("kafka", "kinesis", "pulsar"):
        source_id = await add_source(harness, uid, source_type)
        await publish_range(harness, uid, source_id, "10", "20")
        with pytest.raises(errors.FailedPrecondition, match=r"skips positions \(20, 25\]"):
            await publish_range(harness, uid, source_id, "25", "30")
        await publish_range(harness, uid, source_id, "20", "30")
        await harness.write("ResetSourceCheckpoint", index_uid=uid, source_id=source_id)
        await publish_range(harness, uid, source_id, "40", "50")


async def test_marks_without_a_replacement_are_an_error(scenario: Scenario) -> None:
    uid = await scenario.original.create_index()
    await scenario.original.publish(uid, "a", "b", "c", num_docs=100, time_range=days_ago(10))
    await scenario.original.publish(uid, "expired", time_range=days_ago(91))
    await scenario.load_old_dump()
    await scenario.save()
    target = scenario.target

    async def mark(*split_ids: str) -> None:
        await target.write("MarkSplitsForDeletion", index_uid=uid, split_ids=split_ids)

    async def merge(output: str, *inputs: str) -> None:
        await target.publish(uid, output, replaced=inputs, num_docs=200, time_range=days_ago(10))

    async def check_and_reset(message: str) -> None:
        assert "into an empty database" in (await scenario.restore("--force", status=1)).out
        result = await scenario.restore("--force", "--yes", status=1)
        assert message in result.out
        assert "stop its janitor now" in result.err
        assert "Next," not in result.out
        await scenario.load(await scenario.dump())

    # Quickwit's routine work discards nothing.
    await target.stage(uid, "abandoned", time_range=days_ago(0))
    await mark("expired", "abandoned")
    await merge("first", "a", "b")
    await merge("second", "first")
    await merge("unrelated", "c")
    out = (await scenario.restore("--force", "--yes")).out
    assert "stop its indexers, control plane and janitor before restoring" in out
    await mark("second")
    await check_and_reset("200 documents in 1 of the target's newer splits")

    await set_retention(target, uid, "1 day")
    await mark("a", "b", "c")
    await target.publish(uid, "later", num_docs=1000, time_range=days_ago(0))
    await check_and_reset("300 documents in 3 of the file's splits")

    await merge("merged", "a", "b")
    await target.execute("UPDATE splits SET split_state = $1 WHERE split_id = 'c'", MARKED)
    await check_and_reset("100 documents in 1 of the file's splits")

    await merge("merged", "a", "b")
    await target.execute("DELETE FROM splits WHERE split_id = 'merged'")
    await check_and_reset("200 documents in 2 of the file's splits")


@pytest.mark.parametrize("is_redacted", [False, True])
async def test_plan_names_every_changed_setting(scenario: Scenario, *, is_redacted: bool) -> None:
    uid = await create_index(scenario.original)
    await scenario.load_old_dump()
    await scenario.save(redact_secrets=is_redacted)
    assert "replaced" not in (await scenario.restore()).out
    source = source_config("kafka", input_format="plain_text", num_pipelines=7, unknown=1)
    source["params"]["client_params"]["sasl.password"] = "hunter2"
    await scenario.target.write("UpdateSource", index_uid=uid, source_config_json=compact(source))
    await scenario.target.write("DeleteSource", index_uid=uid, source_id="ingest")
    await scenario.target.set_commit_timeout(uid, 99)
    out = (await scenario.restore("--force", "--yes")).out
    for name in ("input_format", "num_pipelines", "unknown"):
        assert f"`{name}`" in out
    assert "`indexing_settings.commit_timeout_secs`" in out
    assert "source `ingest` is only in the file" in out
    assert ("`params.client_params.sasl.password`" in out) != is_redacted
    assert "hunter2" not in out


async def test_only_selected_indexes_are_compared_and_restored(scenario: Scenario) -> None:
    original = scenario.original
    busy = await original.create_index("busy")
    await scenario.load_old_dump()
    for index_id in ("one", "two", "three"):
        await original.publish(await original.create_index(index_id), index_id)
    await original.write("CreateIndexTemplate", index_template_json=template("one"))
    await scenario.save()
    await scenario.target.publish(busy, "newer")
    await scenario.refused("--index=one", "--index=busy")
    result = await scenario.restore("--yes", "--index=three", "--index=typo", status=1)
    assert "has no index `typo`" in result.err
    out = (await scenario.restore("--yes", "--index=one", "--index=two")).out
    assert "only in the target" not in out
    assert await scenario.states() == dict.fromkeys(["newer", "one", "two"], PUBLISHED)
    assert await select(scenario.target, "TABLE index_templates") == []


async def test_unselected_indexes_are_pointed_out(scenario: Scenario) -> None:
    for index_id in ("one", "two"):
        await create_index(scenario.original, index_id)
    await scenario.save()
    warning = "discards the queued documents"
    assert warning in (await scenario.restore("--index=one")).out
    assert warning not in (await scenario.restore("--index=one", "--index=two")).out


async def test_positions_without_splits_are_pointed_out(scenario: Scenario) -> None:
    """This is how a cache sees a metrics index, or any index after `DELETE FROM splits`."""
    await scenario.original.create_index("unused")
    uid = await create_index(scenario.original, "otel-metrics")
    await scenario.load_old_dump()
    await advance(scenario.original, uid, "kafka", first=520)
    await scenario.save()
    out = (await scenario.restore()).out
    assert "`otel-metrics`: the file has no splits" in out
    assert "`unused`: the file has no splits" not in out


async def test_metadata_that_cannot_be_compared_is_kept(scenario: Scenario) -> None:
    uid = await create_index(scenario.original)
    await scenario.load_old_dump()
    await scenario.save()
    await advance(scenario.target, uid, "kafka", first=680)
    await scenario.target.execute(
        "UPDATE indexes SET index_metadata_json = index_metadata_json::jsonb || $1::text::jsonb",
        compact({"version": "9.9"}),
    )
    before = await scenario.contents()
    assert "cannot be merged" in (await scenario.restore("--yes", status=1)).out
    assert await scenario.contents() == before


async def test_delete_tasks_that_reach_newer_documents_are_pointed_out(scenario: Scenario) -> None:
    uid = await scenario.original.create_index()
    await scenario.load_old_dump()
    await scenario.original.write("CreateDeleteTask", index_uid=uid)
    await scenario.save()
    warning = "may also erase matching documents in the target's newer splits"
    assert warning not in (await scenario.restore()).out
    await scenario.target.publish(uid, "newer")
    assert warning in await scenario.refused()
