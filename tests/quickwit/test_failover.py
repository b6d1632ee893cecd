"""Follows `docs/failover.md` through each kind of failover."""

from __future__ import annotations

import asyncio
import re
import time
from collections import Counter
from contextlib import AsyncExitStack

import pytest

from tests.quickwit.failover import ALERT, Failover, failover
from tests.quickwit.guide import TIMEOUT_SECONDS
from tests.quickwit.incident import LAST_PUBLISHED_NUMBER, Feed
from tests.support.kafka import kafka_broker
from tests.support.waiting import until

__all__ = ["failover"]

OUTAGE_SECONDS = 5
SKIPPED = re.compile(r"were skipped cur_pos=\D+(\d+)\) delta_pos_from=\D+(\d+)\)")


async def publish_more(failover: Failover, feed: Feed) -> None:
    """Wait until the primary database has published documents that are sent from now on."""
    number = max(feed.acknowledged, default=-1)
    await until(
        lambda: failover.operator.value(
            f"SELECT ({LAST_PUBLISHED_NUMBER}) > {number}", feed.index_id
        ),
        timeout=TIMEOUT_SECONDS,
    )


async def lose_primary(failover: Failover, *feeds: Feed) -> None:
    """Publish some documents that the standby does not get, and kill the primary database."""
    pair = failover.cluster.pair
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(pair.frozen_wal_senders())
        for feed in feeds:
            await stack.enter_async_context(feed.running())
        for feed in feeds:
            await publish_more(failover, feed)
        await pair.primary.kill()
        await asyncio.sleep(OUTAGE_SECONDS)


def duplicates(found: Counter[int]) -> int:
    return found.total() - len(found)


async def finish_page(failover: Failover, feed: Feed, queued: set[int]) -> tuple[int, int]:
    """Follow steps 4 and 6, and return the number of lost and of duplicated documents."""
    await failover.start_control_plane()
    await failover.publish_batch(feed)
    found = await failover.searchable(feed, queued | {max(feed.acknowledged)})
    lost = feed.acknowledged - found.keys()
    assert "deleted shard" not in await failover.read_logs()
    if lost:
        await failover.resend(feed, lost)
    assert duplicates(await failover.searchable(feed, feed.acknowledged)) == duplicates(found)
    assert "shards_missing" not in await failover.status()
    failover.report(
        f"{feed.index_id}: {len(feed.acknowledged)} acknowledged, {len(lost)} lost and resent, "
        f"{duplicates(found)} duplicated"
    )
    return len(lost), duplicates(found)


async def send_queued(feed: Feed) -> set[int]:
    """Send documents during the outage, and return their numbers."""
    before = set(feed.acknowledged)
    assert await feed.send_batch()
    return feed.acknowledged - before


async def test_lost_publish_pages_with_the_real_count(failover: Failover) -> None:
    feeds = [await failover.ingest_feed(index_id) for index_id in ("logs", "traces")]
    for feed in feeds:
        await failover.publish_batch(feed)
    await lose_primary(failover, *feeds)
    queued = [await send_queued(feed) for feed in feeds]
    await failover.promote()
    promoted_at = time.monotonic()
    await failover.prometheus.wait_for(ALERT, TIMEOUT_SECONDS)
    failover.report(f"paged {time.monotonic() - promoted_at:.0f} s after the promotion")

    await failover.stop_control_plane()
    await failover.reopen_shards()
    results = [await finish_page(failover, *item) for item in zip(feeds, queued, strict=True)]
    assert (await failover.count_lost()).total() == sum(lost for lost, _ in results)
    assert all(0 <= duplicated <= lost and lost > 0 for lost, duplicated in results)


async def test_lost_shard_pages_and_its_queue_is_saved(failover: Failover) -> None:
    feed = await failover.ingest_feed("logs")
    await failover.cluster.wait_caught_up()
    await lose_primary(failover, feed)
    queued = await send_queued(feed)
    await failover.promote()
    promoted_at = time.monotonic()
    async with feed.running():
        await failover.prometheus.wait_for(f'{ALERT[:-1]}, problem="shards_missing"}}', 120)
    failover.report(f"paged {time.monotonic() - promoted_at:.0f} s after the promotion")
    queued |= {number for number in feed.acknowledged if number > max(queued)}

    await failover.stop_control_plane()
    ((shard_id, (planned_queue, planned_loss)),) = (await failover.reopen_shards()).items()
    assert int(planned_queue) >= len(queued)
    lost, duplicated = await finish_page(failover, feed, queued)
    assert (lost, duplicated) == (planned_loss, 0)
    assert lost > 0
    assert await failover.count_lost() == {shard_id: lost}


async def test_operator_who_promotes_keeps_every_queue(failover: Failover) -> None:
    """A call of the control plane during the outage would make it delete the lost shard."""
    feed = await failover.ingest_feed("logs")
    idle = await failover.ingest_feed("idle")
    await failover.cluster.wait_caught_up()
    await lose_primary(failover, feed)
    queued = await send_queued(feed)
    await failover.stop_control_plane()
    assert not await idle.send_batch()
    await failover.promote()
    ((_, planned_loss),) = (await failover.reopen_shards()).values()
    assert await finish_page(failover, feed, queued) == (planned_loss, 0)


async def test_queue_of_an_indexer_that_is_down_is_saved(failover: Failover) -> None:
    feed = await failover.ingest_feed("logs")
    await failover.cluster.wait_caught_up()
    await lose_primary(failover, feed)
    queued = await send_queued(feed)
    await failover.operator.flush(feed.send_batch)
    (holder,) = (
        node for node in failover.indexers if "truncated shard" in node.log_path.read_text()
    )
    await holder.kill()
    await failover.stop_control_plane()
    await failover.promote()
    ((planned_queue, planned_loss),) = (await failover.reopen_shards()).values()
    assert planned_queue == "unknown"
    assert await finish_page(failover, feed, queued) == (planned_loss, 0)


async def test_synchronous_failover_loses_nothing_and_does_not_page(failover: Failover) -> None:
    pair = failover.cluster.pair
    old = await failover.ingest_feed("logs")
    new = await failover.ingest_feed("traces")
    await failover.publish_batch(old)
    await pair.primary.execute("ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)'")
    await pair.primary.execute("SELECT pg_reload_conf()")
    await pair.primary.wait_until("SELECT sync_state = 'quorum' FROM pg_stat_replication")
    async with old.running():
        await publish_more(failover, old)
        async with pair.frozen_wal_senders():
            opening = asyncio.create_task(new.send_batch())
            await pair.primary.wait_until(
                "SELECT count(*) >= 2 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
            )
            await pair.primary.kill()
        await asyncio.sleep(OUTAGE_SECONDS)
        await failover.promote()
        await opening
        # Longer than the grace period for a missing shard, and the next check.
        async with new.running():
            await asyncio.sleep(45)
    if not await new.send_batch():
        await failover.send_through_another_node(new)
    for feed in (old, new):
        await failover.publish_batch(feed)
        found = await failover.searchable(feed, feed.acknowledged)
        assert duplicates(found) == 0
        failover.report(f"{feed.index_id}: {len(feed.acknowledged)} acknowledged, none lost")
    assert not await failover.has_paged()
    assert await failover.reopen_shards() == {}


@pytest.mark.parametrize("is_idle", [True, False], ids=["idle", "busy"])
async def test_kafka_needs_no_restart_of_the_indexers(failover: Failover, is_idle: bool) -> None:
    """An idle pipeline survives the outage, and stays ahead of its checkpoint."""
    pair = failover.cluster.pair
    async with kafka_broker(failover.cluster.directory) as kafka:
        feed = await failover.kafka_feed(kafka, "events")
        await failover.publish_batch(feed)
        async with pair.frozen_wal_senders():
            await feed.send_batch()
            await until(
                lambda: failover.operator.value(f"SELECT ({LAST_PUBLISHED_NUMBER}) = 9", "events"),
                timeout=TIMEOUT_SECONDS,
            )
            await pair.primary.kill()
        await failover.promote()
        if not is_idle:
            await failover.publish_batch(feed)
        await failover.stop_control_plane()
        await failover.reopen_shards()
        await failover.start_control_plane()
        skipped = SKIPPED.findall(await failover.read_logs())
        # Offsets equal the documents' numbers.
        lost = {item for start, end in skipped for item in range(int(start) + 1, int(end) + 1)}
        has_our_primary = any(node.name == "metastore-1" for node in failover.cluster.nodes)
        assert not lost or not (is_idle or has_our_primary)
        found = await failover.searchable(feed, feed.acknowledged - lost)
        assert found == dict.fromkeys(feed.acknowledged - lost, 1)
        failover.report(f"{len(feed.acknowledged)} sent, {len(lost)} skipped and logged")
