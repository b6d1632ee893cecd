"""Only a loss that normal operation cannot explain makes a cache wait, and pages."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from proxy.cache import Cache
from proxy.cache.file import ROUTINE_PREFIX, list_saved_files
from proxy.cache.size_limit import SizeLimit
from proxy.cache.sync.inventory import Inventory
from proxy.problems import ProblemCode
from proxy.proto.quickwit.common_pb2 import IndexUid
from proxy.state.cache_status import DataLoss
from tests.cache.replacement import dump, restore, saved_splits
from tests.cache.support import DISCARDED, MIB, CacheHarness, until_listed
from tests.cache.sync.test_replaced_database import (
    assert_follows,
    behind_address,
    saved_split_ids,
    until_saved,
    until_waiting,
    writing_to,
)
from tests.cache.test_recovery import hold, outage
from tests.support.documents import uid_text
from tests.support.pairs import TemplatePair
from tests.support.postgres import ScratchDatabase
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("cache_logs")

# Moves the recent writes back by $1 minutes.
BACKDATE = """
    UPDATE splits SET
        create_timestamp = create_timestamp - make_interval(mins => $1),
        update_timestamp = update_timestamp - make_interval(mins => $1),
        publish_timestamp = publish_timestamp - make_interval(mins => $1)
    WHERE update_timestamp > now() - interval '10 minutes'
"""


async def index_with_split(harness: CacheHarness, name: str) -> IndexUid:
    uid = await harness.create_index(name)
    await harness.publish(uid, name, num_docs=1)
    return uid


async def delete_during_rewrite(harness: CacheHarness, uid: IndexUid) -> None:
    await harness.execute(
        "LOCK indexes, splits; CLUSTER splits USING splits_pkey;"
        f" DELETE FROM indexes WHERE index_uid = '{uid_text(uid)}'"
    )


def copied_split_ids(harness: CacheHarness) -> list[set[str]]:
    paths = list_saved_files(harness.file, ROUTINE_PREFIX)
    return [{split_id for _, split_id in saved_splits(path)} for path in paths]


def saved_codes(cache: Cache) -> list[ProblemCode]:
    return [file.problem.code for file in cache.status.saved]


async def test_index_deleted_during_a_rewrite_is_followed_without_a_rebuild(
    harness: CacheHarness, caplog: pytest.LogCaptureFixture
) -> None:
    await index_with_split(harness, "kept")
    uid = await index_with_split(harness, "deleted")
    async with harness.synced_cache() as cache:
        reader = cache.reader
        await delete_during_rewrite(harness, uid)
        await assert_follows(harness, cache, uid, set())
        await until_saved(cache, DataLoss(1, 1, 1))
        assert saved_codes(cache) == [ProblemCode.CACHE_COPIED]
        assert cache.reader is reader
        (path,) = (harness.file.parent / "saved").iterdir()
    assert path.stat().st_mode & 0o777 == 0o600
    assert copied_split_ids(harness) == [{"kept", "deleted"}]
    assert "cache sync failed" not in caplog.text


async def test_cache_does_not_wait_while_a_rewrite_holds_its_lock(harness: CacheHarness) -> None:
    uid = await index_with_split(harness, "kept")
    async with harness.synced_cache():
        pass
    await harness.execute("CLUSTER indexes USING indexes_pkey")
    async with AsyncExitStack() as stack:
        async with harness.uncommitted("CLUSTER splits USING splits_pkey"):
            # A commit sends the lock to the standby.
            await harness.execute("CREATE TABLE committed ()")
            await harness.pair.wait_caught_up()
            cache = await stack.enter_async_context(harness.running_cache())
            await harness.pair.standby.wait_until("SELECT bool_or(NOT granted) FROM pg_locks")
            assert not cache.status.is_waiting
        await assert_follows(harness, cache, uid, {"kept"})


async def test_deletes_and_garbage_collection_after_a_switchover_only_warn(tmp_path: Path) -> None:
    async with TemplatePair() as pair, behind_address(pair, tmp_path) as (harness, _):
        uid = await index_with_split(harness, "input")
        deleted_uid = await index_with_split(harness, "deleted")
        await harness.execute(BACKDATE, 60)
        async with harness.synced_cache():
            pass
        await pair.primary.stop()
        await pair.promote()
        async with writing_to(pair.standby) as writer:
            await writer.write("DeleteIndex", index_uid=deleted_uid)
            await writer.publish(uid, "merged", replaced=["input"])
            await writer.execute(BACKDATE, 33)
            await writer.write("DeleteSplits", index_uid=uid, split_ids=["input"])
            # This leaves no old `update_timestamp`.
            await writer.publish(uid, "latest", replaced=["merged"])
        async with harness.running_cache() as cache:
            await assert_follows(harness, cache, uid, {"latest"})
        assert copied_split_ids(harness) == [{"input", "deleted"}]


async def test_long_outage_explains_nothing_and_a_mark_ends_the_wait(harness: CacheHarness) -> None:
    uid = await index_with_split(harness, "kept")
    await harness.execute(BACKDATE, 120)
    await harness.publish(uid, "lost")
    await harness.execute(BACKDATE, 60)
    async with harness.synced_cache() as cache:
        await harness.execute(
            "CLUSTER splits USING splits_pkey; DELETE FROM splits WHERE split_id = 'lost'"
        )
        await until_waiting(cache, "lacks the newest splits")
    # The cache has seen the loss before the janitor could have caused it.
    await harness.write("MarkSplitsForDeletion", index_uid=uid, split_ids=["kept"])
    await harness.execute(BACKDATE, 40)
    async with harness.synced_cache() as cache:
        assert saved_codes(cache) == [ProblemCode.CACHE_SAVED]


async def test_old_dump_that_lacks_only_an_index_is_a_loss(
    harness: CacheHarness, migrated_database: ScratchDatabase
) -> None:
    await index_with_split(harness, "idle")
    path = await dump(harness.pair.primary, migrated_database.name)
    await index_with_split(harness, "lost")
    async with harness.synced_cache():
        pass
    await restore(harness.pair.primary, migrated_database.name, path, "--clean")
    await harness.pair.wait_caught_up()
    async with harness.running_cache() as cache:
        await until_waiting(cache, "lacks 1 of the cached indexes")


async def test_routine_copies_displace_neither_a_real_loss_nor_the_cache(
    harness: CacheHarness, caplog: pytest.LogCaptureFixture
) -> None:
    uid = await index_with_split(harness, "lost")
    limit = SizeLimit(8 * MIB)
    async with harness.synced_cache(size_limit=limit) as cache:
        await harness.execute("TRUNCATE splits")
        await harness.publish(uid, "kept")
        await until_listed(cache, uid, {"kept"})

        async def delete_an_index(name: str) -> None:
            deleted_uid = await index_with_split(harness, name)
            await until_listed(cache, deleted_uid, {name})
            await delete_during_rewrite(harness, deleted_uid)
            await until_listed(cache, deleted_uid, set())

        for name in ("first", "second"):
            await delete_an_index(name)
            assert copied_split_ids(harness) == [{"kept", name}]

        # Another database's cache grows.
        limit.reserve(Path("other"), 6 * MIB)
        await until(lambda: saved_codes(cache) == [ProblemCode.CACHE_SAVED])
        await delete_an_index("third")
        assert not copied_split_ids(harness)
    assert saved_split_ids(harness) == [{"lost"}]
    assert DISCARDED not in caplog.text


async def test_latest_change_depends_only_on_writes(harness: CacheHarness, tmp_path: Path) -> None:
    uid = await harness.create_index()
    async with harness.synced_cache() as cache:
        latest = cache.status.latest_change
        assert latest == 0
        await harness.stage(uid, "a")
        for rpc, field in (
            ("PublishSplits", "staged_split_ids"),
            ("MarkSplitsForDeletion", "split_ids"),
        ):
            await harness.write(rpc, index_uid=uid, **{field: ["a"]})
            await harness.sync(cache)
            assert cache.status.latest_change > latest
            latest = cache.status.latest_change
    async with harness.synced_cache(data_dir=tmp_path / "other") as other:
        assert other.status.latest_change == latest
    await harness.write("DeleteSplits", index_uid=uid, split_ids=["a"])
    async with harness.synced_cache() as restarted:
        assert restarted.status.latest_change == latest


async def test_cache_that_stops_syncing_finds_its_newest_split(harness: CacheHarness) -> None:
    async def newest_split() -> float:
        await harness.sync(cache)
        assert cache.status.newest_split is None
        async with outage(harness):
            await until(lambda: cache.status.newest_split is not None)
            return cache.status.newest_split

    async with harness.synced_cache() as cache:
        assert await newest_split() == 0
        uid = await index_with_split(harness, "kept")
        published_at = await newest_split()
        assert published_at == cache.status.latest_change

        deleted_uid = await index_with_split(harness, "deleted")
        assert await newest_split() > published_at
        await harness.write("DeleteIndex", index_uid=deleted_uid)
        await harness.stage(uid, "staged")
        assert await newest_split() == published_at

        await harness.execute("UPDATE splits SET update_timestamp = '2999-01-01'")
        assert await newest_split() <= cache.status.latest_change


@pytest.mark.parametrize("is_restored", [False, True], ids=["rewrite", "restore"])
async def test_interrupted_comparison_leaves_the_cache_waiting_only_after_a_restore(
    harness: CacheHarness,
    migrated_database: ScratchDatabase,
    monkeypatch: pytest.MonkeyPatch,
    is_restored: bool,
) -> None:
    await index_with_split(harness, "kept")
    async with harness.synced_cache():
        pass
    if is_restored:
        path = await dump(harness.pair.primary, migrated_database.name)
        await restore(harness.pair.primary, migrated_database.name, path, "--clean")
    else:
        await harness.execute("CLUSTER splits USING splits_pkey")
    await harness.pair.wait_caught_up()
    may_compare = hold(monkeypatch, Inventory, "compare")
    async with harness.running_cache() as cache:
        await until(lambda: cache.status.is_waiting)
        async with outage(harness):
            may_compare.set()
            await until(lambda: cache.status.problem)
            assert cache.status.is_waiting == is_restored
