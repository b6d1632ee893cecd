"""Follows `docs/recovery.md` with a file that is behind, or that has followed a mistake."""

from __future__ import annotations

import asyncio
import itertools
import json
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import aiohttp
import pytest

from proxy.roles import Role
from tests.quickwit.conftest import QuickwitLauncher, Reporter
from tests.quickwit.test_recovery_runbook import TIMEOUT_SECONDS, Operator, start, stop
from tests.quickwit.workload import INDEX_CONFIG, INDEX_ID, search_numbers
from tests.support.cluster import DATABASE, Cluster
from tests.support.kafka import Kafka, kafka_broker
from tests.support.quickwit import QuickwitError, QuickwitProcess
from tests.support.waiting import until

LAG_SECONDS: Final = 10
# As in the runbook.
FLUSH_AFTER_SECONDS: Final = 10
# A document's timestamp is this plus its number, so a split's time range identifies its documents.
FIRST_TIMESTAMP: Final = 1_700_000_000
LAST_PUBLISHED_NUMBER: Final = f"""
    SELECT coalesce(max(time_range_end) - {FIRST_TIMESTAMP}, -1)
    FROM splits JOIN indexes USING (index_uid)
    WHERE index_id = $1 AND split_state = 'Published'
"""


class Feed:
    """Sends consecutively numbered documents to one index."""

    def __init__(self, index_id: str, send: Callable[[str], Awaitable[object]]) -> None:
        self.index_id = index_id
        self.acknowledged: set[int] = set()
        self.send = send
        self._numbers = itertools.count()

    async def send_batch(self) -> bool:
        """Send five documents, and return whether they were accepted."""
        numbers = list(itertools.islice(self._numbers, 5))
        documents = [{"number": item, "timestamp": FIRST_TIMESTAMP + item} for item in numbers]
        try:
            await self.send("\n".join(map(json.dumps, documents)))
        except QuickwitError:
            return False
        self.acknowledged.update(numbers)
        return True

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Send ten documents per second during a block."""

        async def send_forever() -> None:
            while True:
                await self.send_batch()
                await asyncio.sleep(0.5)

        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(send_forever())
            yield
            task.cancel()


@dataclass
class Incident:
    """A Quickwit cluster on our nodes, and its operator."""

    cluster: Cluster
    operator: Operator
    control_plane: QuickwitProcess
    indexer: QuickwitProcess
    searcher: QuickwitProcess
    report: Reporter

    async def ingest_feed(self, index_id: str) -> Feed:
        """Create an index for the ingest API."""
        request = self.indexer.request
        await request("POST", "/api/v1/indexes", json=INDEX_CONFIG | {"index_id": index_id})
        return Feed(index_id, lambda body: request("POST", f"/api/v1/{index_id}/ingest", data=body))

    async def kafka_feed(
        self,
        kafka: Kafka,
        index_id: str,
        *,
        offset_reset: str | None = "earliest",
        **topic_settings: str,
    ) -> Feed:
        """Create an index and a topic of that name, and feed the first of its two partitions."""
        await self.ingest_feed(index_id)
        await kafka.create_topic(index_id, partitions=2, **topic_settings)
        client_params = {
            "bootstrap.servers": kafka.address,
            # By default, a killed indexer keeps its partitions for 45 seconds.
            "session.timeout.ms": 10_000,
        }
        if offset_reset is not None:
            client_params["auto.offset.reset"] = offset_reset
        params = {"topic": index_id, "client_params": client_params}
        source = {"version": "0.9", "source_id": "kafka", "source_type": "kafka", "params": params}
        await self.indexer.request("POST", f"/api/v1/indexes/{index_id}/sources", json=source)
        return Feed(index_id, partial(kafka.send, index_id))

    def has_rejected_gap(self) -> bool:
        """Return whether the primary node has rejected a publish for skipping positions."""
        (node,) = self.cluster.nodes_with_role(Role.METASTORE)
        return "would skip source positions" in node.log_path.read_text()

    async def last_published(self, feed: Feed) -> int:
        """Return the highest document number in the primary database's splits."""
        return await self.operator.value(LAST_PUBLISHED_NUMBER, feed.index_id)

    async def publish_batch(self, feed: Feed) -> None:
        """Send a batch, and wait until it is published."""
        await until(feed.send_batch, self.indexer.log_tail, timeout=TIMEOUT_SECONDS)
        number = max(feed.acknowledged)

        async def is_published() -> bool:
            return await self.last_published(feed) >= number

        await until(is_published, self.indexer.log_tail, timeout=TIMEOUT_SECONDS)

    async def lose_last_seconds(self, busy: Feed, other: Feed) -> set[int]:
        """Publish to both indexes behind the cache's back, lose the databases, and restore them.

        Returns:
            The documents of the busy index's splits that the file lacks.
        """
        pair = self.cluster.pair
        await self.cluster.wait_caught_up()
        await pair.pause_replay()
        async with busy.running():
            await asyncio.gather(self.publish_batch(other), asyncio.sleep(LAG_SECONDS))
            async with pair.primary.connection(DATABASE) as connection:
                await connection.execute("BEGIN; LOCK splits")
                published = await connection.fetchval(LAST_PUBLISHED_NUMBER, busy.index_id)
                await pair.primary.stop("immediate")
            await self.operator.delete_servers()
            self.report(await self.operator.restore())
        restored = await self.last_published(busy)
        assert restored < published
        assert await self.last_published(other) < max(other.acknowledged)
        return set(range(restored + 1, published + 1))

    async def check(self, feed: Feed, may_be_lost: set[int]) -> None:
        """Check that new documents and all earlier ones are searchable, with some exceptions."""
        await self.publish_batch(feed)
        required = feed.acknowledged - may_be_lost
        found: Counter[int] = Counter()

        async def has_all() -> bool:
            nonlocal found
            await asyncio.sleep(0.5)
            found = await search_numbers(self.searcher, feed.index_id)
            return found.keys() >= required

        await until(has_all, lambda: f"lost: {sorted(required - found.keys())}", timeout=60)
        self.report(
            f"{feed.index_id}: {len(feed.acknowledged)} documents acknowledged, "
            f"{len(feed.acknowledged - found.keys())} lost ({len(may_be_lost)} allowed), "
            f"{found.total() - len(found)} duplicated"
        )


@pytest.fixture
async def incident(
    cluster: Cluster, quickwit: QuickwitLauncher, quickwit_binary: Path, report: Reporter
) -> Incident:
    cluster.add_replica()
    cluster.add_metastore()
    await cluster.start()
    return Incident(
        cluster=cluster,
        operator=Operator(cluster, quickwit_binary),
        control_plane=await quickwit.start(cluster, "control_plane"),
        indexer=await quickwit.start(cluster, "indexer"),
        searcher=await quickwit.start_searcher(cluster),
        report=report,
    )


async def test_kafka_replays_what_the_file_lacks(incident: Incident) -> None:
    async with kafka_broker(incident.cluster.directory) as kafka:
        busy = await incident.kafka_feed(kafka, "busy")
        quiet = await incident.kafka_feed(kafka, "quiet")
        await incident.publish_batch(busy)
        await incident.publish_batch(quiet)
        # The quiet topic's pipeline makes no call during the outage, so it does not notice it.
        await incident.lose_last_seconds(busy, quiet)
        async with busy.running():
            await incident.operator.move_address(incident.control_plane, incident.indexer)
        await incident.check(busy, may_be_lost=set())
        await incident.check(quiet, may_be_lost=set())


async def test_kafka_replays_after_a_forced_restore(incident: Incident) -> None:
    operator = incident.operator
    async with kafka_broker(incident.cluster.directory) as kafka:
        running = await incident.kafka_feed(kafka, "running")
        new_partition = await incident.kafka_feed(kafka, "new-partition")
        feeds = (running, new_partition)
        await asyncio.gather(*map(incident.publish_batch, feeds))
        await incident.cluster.wait_caught_up()
        file = await operator.save_caches()
        new_partition.send = partial(kafka.send, new_partition.index_id, partition=1)
        await asyncio.gather(*map(incident.publish_batch, feeds))
        await operator.value("DELETE FROM splits")

        # Contrary to the runbook, the pipelines keep running.
        await operator.restore_file(file, "--force")
        await incident.check(running, may_be_lost=set())
        assert incident.has_rejected_gap()

        # A partition without a checkpoint would resume from its consumer group's offset.
        await incident.indexer.kill()
        await stop(incident.control_plane)
        await operator.rewind_consumer_group(kafka, new_partition.index_id)
        await start(incident.control_plane)
        await start(incident.indexer)
        await incident.check(new_partition, may_be_lost=set())
        found = await search_numbers(incident.searcher, new_partition.index_id)
        assert found == Counter(new_partition.acknowledged)


async def test_flushed_indexer_with_both_sources_loses_nothing(incident: Incident) -> None:
    """The indexer is killed and comes back before the address moves, as it does on Kubernetes."""
    async with kafka_broker(incident.cluster.directory) as kafka:
        busy = await incident.kafka_feed(kafka, "busy")
        quiet = await incident.kafka_feed(kafka, "quiet")
        queued = await incident.ingest_feed("queued")
        for feed in (queued, busy, quiet):
            await incident.publish_batch(feed)
        await incident.lose_last_seconds(busy, quiet)
        for _ in range(4):
            assert await queued.send_batch()

        await asyncio.sleep(FLUSH_AFTER_SECONDS)
        assert await queued.send_batch()
        await stop(incident.control_plane)
        await incident.indexer.kill()
        incident.indexer.start()
        await incident.operator.move_address()
        await start(incident.control_plane)
        for feed in (queued, busy, quiet):
            await incident.check(feed, may_be_lost=set())


async def test_backlog_check_reports_shards_until_they_are_published(incident: Incident) -> None:
    operator = incident.operator
    feed = await incident.ingest_feed(INDEX_ID)
    await incident.publish_batch(feed)
    shard_ids = await operator.value("SELECT array_agg(shard_id) FROM shards")

    async def has_no_backlog() -> bool:
        return await operator.list_backlog(incident.searcher) == [[]]

    await until(has_no_backlog, timeout=TIMEOUT_SECONDS)
    # The second round checks a queue that the indexer has reloaded from its disk.
    for restarts_indexer in (False, True):
        async with incident.cluster.pair.primary.connection(DATABASE) as connection:
            await connection.execute("BEGIN; LOCK splits IN SHARE MODE")
            await asyncio.sleep(FLUSH_AFTER_SECONDS)
            assert await feed.send_batch()
            if restarts_indexer:
                await incident.indexer.kill()
                await start(incident.indexer)
            assert await until(lambda: operator.list_backlog(incident.indexer)) == [shard_ids]
        await until(has_no_backlog, timeout=TIMEOUT_SECONDS)
        assert await incident.last_published(feed) == max(feed.acknowledged)


async def test_recovery_continues_after_a_flush_that_gets_404(incident: Incident) -> None:
    operator = incident.operator
    feed = await incident.ingest_feed(INDEX_ID)
    await incident.publish_batch(feed)
    await incident.cluster.wait_caught_up()
    await stop(incident.control_plane)
    await operator.value("TRUNCATE indexes CASCADE")
    published = set(feed.acknowledged)
    assert await feed.send_batch()
    await start(incident.control_plane)
    file = await operator.save_caches()

    async def gets_404() -> bool:
        await asyncio.sleep(FLUSH_AFTER_SECONDS)
        url = f"{incident.indexer.rest_url}/api/v1/{INDEX_ID}/ingest"
        async with aiohttp.request("POST", url, data="probe") as response:
            incident.report(f"the flush returned {response.status}")
            return response.status == 404

    # The indexer accepts documents until the control plane makes it discard its queue.
    await until(gets_404, timeout=TIMEOUT_SECONDS)
    await stop(incident.control_plane)
    await incident.indexer.kill()
    await operator.restore_file(file)
    shard_ids = await operator.value("SELECT array_agg(shard_id) FROM shards")
    await start(incident.control_plane)
    await start(incident.indexer)
    await operator.wait_until_retired(shard_ids)
    await stop(incident.indexer)
    await start(incident.indexer)
    await incident.check(feed, may_be_lost=feed.acknowledged - published)


async def test_ingest_api_loses_only_what_the_file_lacks(incident: Incident) -> None:
    busy = await incident.ingest_feed("busy")
    # Its first shard is opened by its first document, after the last sync.
    new_shard = await incident.ingest_feed("new-shard")
    await incident.publish_batch(busy)
    in_missing_splits = await incident.lose_last_seconds(busy, new_shard)
    async with busy.running(), new_shard.running():
        await incident.operator.move_address(incident.control_plane)
        await incident.operator.restart_indexer(incident.indexer)
    in_missing_shard = set(new_shard.acknowledged)
    await incident.check(new_shard, may_be_lost=in_missing_shard)
    await incident.check(busy, may_be_lost=in_missing_splits)


async def test_empty_database_saves_splits_that_were_marked_by_mistake(incident: Incident) -> None:
    operator = incident.operator
    feed = await incident.ingest_feed(INDEX_ID)
    await incident.publish_batch(feed)
    await incident.cluster.wait_caught_up()
    file = await operator.save_caches()
    files = operator.split_files()
    path = f"/api/v1/indexes/{INDEX_ID}/splits/mark-for-deletion"
    await incident.indexer.request("PUT", path, json={"split_ids": sorted(files)})
    await incident.indexer.kill()
    await stop(incident.control_plane)
    with pytest.raises(AssertionError, match="restore the file into an empty database"):
        await operator.restore_file(file, "--force", "--yes")

    await operator.value("TRUNCATE indexes CASCADE")
    await operator.restore_file(file)
    await operator.delete_marked_files()
    assert operator.split_files() == files
    await start(incident.control_plane)
    await start(incident.indexer)
    await incident.check(feed, may_be_lost=set())


async def test_two_files_undo_a_delete_task_and_keep_other_indexes(incident: Incident) -> None:
    operator = incident.operator
    affected = await incident.ingest_feed("affected")
    other = await incident.ingest_feed("other")
    await asyncio.gather(*map(incident.publish_batch, (affected, other)))
    await incident.cluster.wait_caught_up()
    old_file = (await operator.save_caches()).rename(incident.cluster.directory / "old.sqlite")
    path = f"/api/v1/{affected.index_id}/delete-tasks"
    await incident.indexer.request("POST", path, json={"query": "number:0"})
    await incident.publish_batch(other)
    await stop(incident.control_plane)
    await incident.indexer.kill()
    await incident.cluster.wait_caught_up()
    current_file = await operator.save_caches("--live")
    with pytest.raises(AssertionError, match="restore the file into an empty database"):
        await operator.restore_file(old_file, "--index", affected.index_id, "--force", "--yes")

    await operator.value("TRUNCATE indexes CASCADE")
    await operator.restore_file(old_file)
    await operator.restore_file(current_file, "--index", other.index_id)
    assert await operator.value("SELECT count(*) FROM delete_tasks") == 0
    assert await incident.last_published(other) == max(other.acknowledged)
    await start(incident.control_plane)
    await start(incident.indexer)
    for feed in (affected, other):
        await incident.check(feed, may_be_lost=set())


async def test_forcing_a_cache_that_followed_a_delete_keeps_the_files(incident: Incident) -> None:
    operator = incident.operator
    await incident.publish_batch(await incident.ingest_feed(INDEX_ID))
    await incident.indexer.kill()
    files = operator.split_files()
    assert files
    assert not await operator.list_orphans()
    await operator.value("UPDATE splits SET publish_timestamp = now() - interval '1 day'")
    await operator.run_postgres("pg_dump", "--format=custom", f"--file={operator.dump}")
    await operator.value("DELETE FROM splits")

    async def is_empty() -> bool:
        return not await search_numbers(incident.searcher)

    await incident.cluster.wait_caught_up()
    await until(is_empty, timeout=TIMEOUT_SECONDS)
    await incident.cluster.pair.primary.stop()
    await operator.delete_servers()
    assert f"{len(files)} removed" in await operator.restore("--force", loads_dump=True)
    # Garbage collection ignores splits that were marked within the last second.
    await operator.value("UPDATE splits SET update_timestamp = now() - interval '1 day'")
    await operator.delete_marked_files()
    assert operator.split_files() == files
    assert await operator.list_orphans() == files
