"""A saved cache tells the operator which documents to resend."""

from __future__ import annotations

import asyncio
import json
import logging
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any, BinaryIO

import aiohttp
import pytest
from msgspec.structs import replace

from proxy.cache import Cache
from proxy.cache.sync import inventory
from proxy.cache.sync.source import SyncSource
from proxy.proto.quickwit.common_pb2 import IndexUid
from proxy.roles import Role
from proxy.telemetry import log_queue
from proxy.telemetry.logs import configure_logs
from tests.cache.support import CacheHarness, ShiftedClock
from tests.support.documents import uid_text
from tests.support.local import local_config, running
from tests.support.postgres import ScratchDatabase
from tests.support.waiting import until

# 2023-11-14T22:13:20Z
T = 1_700_000_000
LATE = "this count was made late"
TOTALS = "counted what the database lacks of a saved cache"
CERTAIN = "an index has lost documents"
UNCERTAIN = "an index may have lost documents"


def seconds(start: int, end: int) -> dict[str, int]:
    return {"start": start, "end": end}


async def lose(harness: CacheHarness, sql: str = "TRUNCATE splits") -> None:
    """Fill a cache, and stop it. Then lose rows as in a failover, and write again."""
    async with harness.synced_cache():
        pass
    await harness.execute(sql)
    # Gives the table another lineage.
    await harness.execute("CLUSTER splits USING splits_pkey")
    await harness.publish(await harness.create_index("later"), "later")
    await harness.pair.wait_caught_up()


def status_lines(cache: Cache) -> list[str]:
    return [problem.detail for saved in cache.status.saved for problem in saved.problems]


@asynccontextmanager
async def counting_cache(harness: CacheHarness, **options: Any) -> AsyncIterator[Cache]:
    async with harness.running_cache(**options) as cache:
        await until(lambda: cache.status.saved and cache.status.saved[0].loss, lambda: cache.status)
        yield cache


async def details(harness: CacheHarness, **options: Any) -> list[str]:
    """Run a cache, and return the lines of its status that follow the totals."""
    async with counting_cache(harness, **options) as cache:
        return status_lines(cache)[1:]


def index(uid: IndexUid) -> str:
    return f"index `{uid_text(uid)}`"


@pytest.mark.parametrize("page_rows", [1, 2000])
async def test_lost_splits_are_kept_apart_from_merged_and_surviving_ones(
    harness: CacheHarness, monkeypatch: pytest.MonkeyPatch, page_rows: int
) -> None:
    monkeypatch.setattr(inventory, "PAGE_ROWS", page_rows)
    uid = await harness.create_index()
    await harness.publish(uid, "kept", time_range=seconds(0, 2 * T), source_id="unaffected")
    await harness.publish(uid, "a", num_docs=1, time_range=seconds(T + 5, T + 9), source_id="kafka")
    await harness.publish(uid, "b", num_docs=2, time_range=seconds(T, T), source_id="api")
    await harness.publish(uid, "c", num_docs=40, time_range=seconds(T - 20, T), num_merge_ops=1)
    await harness.publish(uid, "d", num_docs=50, time_range=seconds(T, T + 1), delete_opstamp=3)
    await harness.publish(await harness.create_index("intact"), "kept")
    await lose(harness, "DELETE FROM splits WHERE split_id <> 'kept'")
    assert await details(harness) == [
        (
            f"{index(uid)} has lost 3 document(s) in 2 split(s); "
            "2023-11-14T22:13:20Z <= timestamp < 2023-11-14T22:13:30Z; from `api`, `kafka`"
        ),
        (
            f"{index(uid)} may have lost some of 90 document(s) in 2 split(s) that may have "
            "replaced others; 2023-11-14T22:13:00Z <= timestamp < 2023-11-14T22:13:22Z; "
            "from `source`"
        ),
    ]


async def test_only_a_split_that_the_database_has_published_counts_as_kept(
    harness: CacheHarness,
) -> None:
    uid = await harness.create_index()
    for split_id, documents in {"absent": 1, "staged": 2, "abandoned": 4, "merged": 8}.items():
        await harness.publish(uid, split_id, num_docs=documents)
    await lose(
        harness,
        "DELETE FROM splits WHERE split_id = 'absent';"
        "UPDATE splits SET publish_timestamp = NULL WHERE split_id <> 'merged';"
        "UPDATE splits SET split_state = 'MarkedForDeletion';"
        "UPDATE splits SET split_state = 'Staged' WHERE split_id = 'staged'",
    )
    (line,) = await details(harness)
    assert "has lost 7 document(s) in 3 split(s)" in line


async def test_splits_of_one_second_are_looked_up_in_pages(
    harness: CacheHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They all count as the newest of their index, and one huge query would block the node."""
    sizes = []
    look_up = SyncSource.missing_splits

    async def record(source: SyncSource, keys: list[Any]) -> object:
        sizes.append(len(keys))
        return await look_up(source, keys)

    monkeypatch.setattr(SyncSource, "missing_splits", record)
    monkeypatch.setattr(inventory, "PAGE_ROWS", 2)
    await harness.publish(await harness.create_index(), *"abcde")
    await lose(harness, "DELETE FROM splits WHERE split_id = 'a'")
    (line,) = await details(harness)
    assert "has lost 10 document(s) in 1 split(s)" in line
    assert max(sizes) == 2


async def test_ranges_cover_unusual_timestamps(harness: CacheHarness) -> None:
    cases = [
        # Quickwit records both -0.5 and 0.5 as 0.
        (seconds(0, 0), "1969-12-31T23:59:59Z <= timestamp < 1970-01-01T00:00:01Z"),
        (seconds(-10, -5), "1969-12-31T23:59:49Z <= timestamp < 1969-12-31T23:59:56Z"),
        (seconds(1, 253_402_300_799), "1970-01-01T00:00:01Z <= timestamp < 253402300800"),
        (seconds(-(2**63), 2**63 - 1), "-9223372036854775809 <= timestamp < 9223372036854775808"),
        (seconds(T + 1, T), "2023-11-14T22:13:20Z <= timestamp < 2023-11-14T22:13:22Z"),
    ]
    for number, (time_range, _) in enumerate(cases):
        uid = await harness.create_index(f"index-{number}")
        await harness.publish(uid, "a", time_range=time_range)
    await lose(harness)
    ranges = [line.split("; ")[1] for line in await details(harness)]
    assert ranges == [expected for _, expected in cases]


async def test_split_without_timestamps_is_reported_with_its_publish_time(
    harness: CacheHarness,
) -> None:
    uid = await harness.create_index()
    await harness.publish(uid, "untimed")
    await harness.execute("UPDATE splits SET publish_timestamp = '2020-02-03 04:05:06.7'")
    await harness.publish(uid, "timed", time_range=seconds(T, T))
    await lose(harness)
    (line,) = await details(harness)
    assert line.split("; ")[1:3] == [
        "2023-11-14T22:13:20Z <= timestamp < 2023-11-14T22:13:21Z",
        (
            "1 split(s) have no timestamps, and "
            "2020-02-03T04:05:06Z <= publish time < 2020-02-03T04:05:07Z, "
            "but their documents arrived earlier"
        ),
    ]


@pytest.mark.parametrize(
    "document",
    [
        """replace(split_metadata_json, '"num_docs":10', '"num_docs":"x"')""",
        """'{"footer_offsets": {"start": 1, "end": 2}}'""",
    ],
    ids=["wrong type", "no split metadata"],
)
async def test_malformed_split_is_reported_with_its_range(
    harness: CacheHarness, document: str
) -> None:
    uid = await harness.create_index()
    await harness.publish(uid, "a", time_range=seconds(T, T))
    await harness.execute(f"UPDATE splits SET split_metadata_json = {document}")
    await lose(harness)
    (line,) = await details(harness)
    assert "2023-11-14T22:13:20Z <= timestamp < 2023-11-14T22:13:21Z" in line
    assert "the count omits 1 split(s) with malformed metadata" in line


async def test_absurd_counts_and_sources_do_not_prevent_the_report(harness: CacheHarness) -> None:
    uid = await harness.create_index()
    await harness.publish(uid, "a", "b", num_docs=2**63 - 1, source_id="é" * 5000)
    await lose(harness)
    (line,) = await details(harness)
    assert "in 2 split(s)" in line
    assert len(line) < 1000


async def test_all_splits_of_a_missing_index_are_certainly_lost(harness: CacheHarness) -> None:
    gone = await harness.create_index("gone")
    recreated = await harness.create_index("later")
    empty = await harness.create_index("empty")
    await harness.publish(gone, "a", num_docs=2, num_merge_ops=1)
    await harness.publish(recreated, "b", num_docs=1)
    await lose(harness, "TRUNCATE indexes CASCADE")
    assert [line.split("; ")[0] for line in await details(harness)] == [
        f"{index(gone)} is missing, and has lost 2 document(s) in 1 split(s)",
        (
            f"{index(recreated)} has been replaced by a new index of that name, and has lost "
            "1 document(s) in 1 split(s)"
        ),
        f"{index(empty)} is missing, and has lost 0 document(s) in 0 split(s)",
    ]


async def test_count_after_the_janitors_cleanup_is_marked(
    harness: CacheHarness, caplog: pytest.LogCaptureFixture
) -> None:
    uid = await harness.create_index()
    await harness.publish(uid, "kept", num_docs=100)
    await harness.publish(uid, "lost", num_docs=1)
    await lose(harness, "DELETE FROM splits WHERE split_id = 'lost'")
    async with counting_cache(harness) as cache:
        await harness.publish(uid, "merged", replaced=["kept"])
        await harness.write("DeleteSplits", index_uid=uid, split_ids=["kept"])
        # Several checks pass.
        await asyncio.sleep(0.7)
        _, line = status_lines(cache)
        assert "has lost 1 document(s)" in line
    async with counting_cache(harness) as cache:
        _, warning, line = status_lines(cache)
        assert warning.startswith(LATE)
        assert "has lost 101 document(s)" in line
        await until(lambda: caplog.messages.count(CERTAIN) == 2)
    first, second = (vars(record) for record in caplog.records if record.msg == CERTAIN)
    assert (first["documents"], first.get("may_be_inflated")) == (1, None)
    assert (second["documents"], second.get("may_be_inflated")) == (101, True)


async def test_first_count_of_an_old_cache_is_marked(harness: CacheHarness) -> None:
    await harness.publish(await harness.create_index(), "a")
    await lose(harness)
    warning, _ = await details(harness, clock=ShiftedClock(3600))
    assert warning.startswith(LATE)


@contextmanager
def log_in_pipe() -> Iterator[BinaryIO]:
    """Log as a node does, into a pipe that is full until the test reads it."""
    handlers = logging.root.handlers[:]
    level = logging.root.level
    read_end, write_end = os.pipe()
    try:
        with log_queue.LogQueue(write_end) as queue, os.fdopen(read_end, "rb") as pipe:
            configure_logs("json", "error", handler=queue)
            logging.getLogger("proxy").error("x" * 100_000)
            yield pipe
    finally:
        os.close(write_end)
        logging.basicConfig(handlers=handlers, level=level, force=True)


def read_count(pipe: BinaryIO) -> list[dict[str, Any]]:
    """Return the lines of the next count, which must have one for each index."""
    lines = map(json.loads, pipe)
    totals = next(line for line in lines if line["message"] == TOTALS)
    entries = (line for line in lines if line["message"] in (CERTAIN, UNCERTAIN))
    return [next(entries) for _ in range(totals["affected_indexes"])]


async def test_status_has_the_worst_indexes_and_a_slow_log_has_all(
    harness: CacheHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_queue, "MAX_QUEUED_BYTES", 4000)
    uids = [await harness.create_index(f"index-{number}") for number in range(20)]
    for number, uid in enumerate(uids):
        await harness.publish(uid, "a", num_docs=100 - number, time_range=seconds(T, T))
    sources = [f"source-{number:02}" for number in range(51)]
    for source in sources:
        await harness.publish(uids[0], source, source_id=source, time_range=seconds(T, T))
    await lose(harness)
    with log_in_pipe() as pipe:
        async with counting_cache(harness) as cache, asyncio.timeout(20):
            _, *worst, rest = status_lines(cache)
            assert [line.split(" has")[0] for line in worst] == [index(uid) for uid in uids[:5]]
            assert worst[0].endswith("from `source`, `source-00`, `source-01` and other sources")
            assert rest == "15 more index(es) are affected, and the log lists them all"
            # The log stays blocked for a while.
            await asyncio.sleep(0.2)
            lines = await asyncio.to_thread(read_count, pipe)
            assert [line["index_uid"] for line in lines] == [uid_text(uid) for uid in uids]
            assert lines[0]["sources"].split(",") == ["source", *sources[:49]]
            assert lines[0]["has_more_sources"]
            expected = {
                "documents": 81,
                "sources": "source",
                "timestamps_from": "2023-11-14T22:13:20Z",
                "timestamps_before": "2023-11-14T22:13:21Z",
            }
            assert expected.items() <= lines[-1].items()

            # A recount within the interval in which the log suppresses repeated lines.
            await harness.publish(uids[-1], "a")
            lines = await asyncio.to_thread(read_count, pipe)
            assert [line["index_uid"] for line in lines] == [uid_text(uid) for uid in uids[:-1]]


async def test_node_shows_every_line_as_text(
    harness: CacheHarness, migrated_database: ScratchDatabase
) -> None:
    for number in range(6):
        uid = await harness.create_index(f"index-{number}")
        await harness.publish(uid, "a", source_id="x\nERROR: \x1b[2J")
        await harness.publish(uid, "b", num_merge_ops=1)
    await lose(harness)
    config = replace(
        local_config("replica", Role.READ_REPLICA, migrated_database),
        data_dir=str(harness.options.data_dir),
    )

    async def read_details() -> list[str] | None:
        url = f"http://127.0.0.1:{node.http.port}/status.json"
        async with aiohttp.request("GET", url) as response:
            diagnostics = (await response.json())["diagnostics"]
        found = (item["details"] for item in diagnostics if item["code"] == "cache_saved")
        return next((lines for lines in found if len(lines) > 1), None)

    async with running(config) as node:
        lines = await until(read_details)
    assert len(lines) == 12
    assert lines[1].endswith("from `x ERROR:  [2J`")
    assert lines[-1] == "replica: 1 more index(es) are affected, and the log lists them all"
