"""Lists that the cache selects in several pages."""

from __future__ import annotations

import json
import random
import sqlite3
import time
import tracemalloc
from collections.abc import AsyncGenerator
from contextlib import aclosing, closing
from pathlib import Path

import pytest

from proxy.cache import Cache, split_queries
from proxy.cache.reader import CacheReader, to_cache_query
from proxy.postgres import read_query
from proxy.proto.quickwit import metastore_pb2 as pb
from tests.cache.support import CacheHarness, list_request, numbered, response
from tests.cache.test_model import TAGS, TIMES, random_split
from tests.support.documents import Document, compact, split_query, tag, uid_text, unknown_uid
from tests.support.waiting import until

# ?1: the index UID. ?2, ?3: the range of document IDs.
FILL_INDEX = """
    WITH RECURSIVE ids (id) AS (SELECT ?2 UNION ALL SELECT id + 1 FROM ids WHERE id < ?3)
    INSERT INTO splits (
        index_uid, split_id, version, max_duration, range_start, range_end, document_id,
        document_size
    )
    SELECT ?1, id, 1, 1, id / 3, id / 3, id, 2 FROM ids
"""
FILL_DOCUMENTS = """
    INSERT INTO documents (document_id, document) SELECT document_id, CAST('{}' AS BLOB) FROM splits
"""


async def one_by_one(cache: Cache, request: pb.ListSplitsRequest) -> AsyncGenerator[Document, None]:
    """Yield the splits of a list that has one in each message."""
    query = to_cache_query(request)
    assert query is not None
    assert cache.reader is not None
    async with aclosing(cache.reader.read(query, max_message_size=2)) as messages:
        async for message in messages:
            (split,) = json.loads(pb.ListSplitsResponse.FromString(message).splits_serialized_json)
            yield split


def count_rows(path: Path, table: str) -> int:
    with closing(sqlite3.connect(path)) as connection:
        return connection.execute(f"SELECT count(*) FROM {table}").fetchone()[0]


async def test_first_message_and_memory_do_not_grow_with_the_list(tmp_path: Path) -> None:
    path = tmp_path / "cache.sqlite"
    short_uid = unknown_uid("short")
    long_uid = unknown_uid("long")
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.executescript(read_query("proxy.cache", "schema"))
        connection.execute(FILL_INDEX, (uid_text(short_uid), 1, 40_000))
        connection.execute(FILL_INDEX, (uid_text(long_uid), 40_001, 360_000))
        connection.execute(FILL_DOCUMENTS)
    reader = CacheReader(path, lambda error: pytest.fail(str(error)))

    def read(request: pb.ListSplitsRequest) -> AsyncGenerator[bytes, None]:
        query = to_cache_query(request)
        assert query is not None
        return reader.read(query, max_message_size=2000)

    async def first_message_cpu_seconds(request: pb.ListSplitsRequest) -> float:
        started = time.process_time()
        async with aclosing(read(request)) as messages:
            await anext(messages)
        return time.process_time() - started

    async def measure(request: pb.ListSplitsRequest, count: int) -> tuple[float, int]:
        seconds = min([await first_message_cpu_seconds(request) for _ in range(5)])
        tracemalloc.start()
        try:
            assert sum([message.count(b"{}") async for message in read(request)]) == count
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        return seconds, peak_bytes

    short_seconds, short_bytes = await measure(list_request(short_uid), 40_000)
    long_seconds, long_bytes = await measure(list_request(long_uid), 320_000)
    await reader.close()
    assert long_seconds < 3 * short_seconds
    assert long_bytes < 1.5 * short_bytes


@pytest.mark.parametrize("page_rows", [1, 7])
async def test_list_shows_the_splits_that_existed_when_it_started(
    harness: CacheHarness, monkeypatch: pytest.MonkeyPatch, page_rows: int
) -> None:
    monkeypatch.setattr(split_queries, "PAGE_ROWS", page_rows)
    rng = random.Random(page_rows)
    uids = [await harness.create_index(f"logs-{number}") for number in range(4)]
    unused_ids = iter(numbered(10_000))
    published: list[list[str]] = [[] for _ in uids]

    async def merge(position: int, replaced_count: int, added_count: int) -> None:
        rng.shuffle(published[position])
        added = [next(unused_ids) for _ in range(added_count)]
        await harness.write(
            "StageSplits",
            index_uid=uids[position],
            split_metadata_list_serialized_json=compact([random_split(rng, id_) for id_ in added]),
        )
        await harness.write(
            "PublishSplits",
            index_uid=uids[position],
            staged_split_ids=added,
            replaced_split_ids=published[position][:replaced_count],
        )
        published[position][:replaced_count] = added

    def random_request() -> pb.ListSplitsRequest:
        # The last filter is too large for SQL.
        tag_filters = [None, None, tag("a", False), {"Or": [tag(name, True) for name in TAGS]}]
        start, end = ({"Included": time} for time in sorted(rng.sample(TIMES, 2)))
        query = split_query(
            index_uids=[uid_text(uid) for uid in rng.sample(uids, 3)],
            split_states=["Published"],
            time_range={
                "start": rng.choice([start, "Unbounded"]),
                "end": rng.choice([end, "Unbounded"]),
            },
            tags=rng.choice(tag_filters),
        )
        return pb.ListSplitsRequest(query_json=compact(query))

    for position in range(len(uids)):
        await merge(position, 0, 25)
    async with harness.synced_cache() as cache:
        for _ in range(8):
            request = random_request()
            expected = await response(harness.standby, "ListSplits", query_json=request.query_json)
            actual = []
            async for split in one_by_one(cache, request):
                actual.append(split)
                if rng.random() < 0.08:
                    await merge(rng.randrange(len(uids)), 15, 15)
                    await harness.sync(cache)
            actual.sort(key=lambda split: (split["index_uid"], split["split_id"]))
            assert actual == expected


async def test_list_outlasts_the_deletion_of_its_index(
    harness: CacheHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(split_queries, "PAGE_ROWS", 10)
    uid = await harness.create_index()
    await harness.publish_copies(uid, 100)
    async with harness.synced_cache() as cache:
        splits = one_by_one(cache, list_request(uid))
        split_ids = [(await anext(splits))["split_id"]]
        await harness.write("DeleteIndex", index_uid=uid)
        await harness.sync(cache)
        await harness.sync(cache)
        assert count_rows(harness.file, "documents") == 100

        # A reader that makes progress releases what it has passed.
        split_ids += [(await anext(splits))["split_id"] for _ in range(60)]
        await until(lambda: count_rows(harness.file, "documents") <= 50)
        split_ids += [split["split_id"] async for split in splits]
        assert sorted(split_ids) == numbered(100)
        await until(lambda: count_rows(harness.file, "documents") == 0)


async def test_list_is_complete_while_a_verification_repairs_its_splits(
    harness: CacheHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(split_queries, "PAGE_ROWS", 3)
    uid = await harness.create_index()
    await harness.publish_copies(uid, 10)
    async with harness.synced_cache() as cache:
        with closing(sqlite3.connect(harness.file)) as connection:
            connection.executescript("UPDATE splits SET tags = '[\"wrong\"]'")
        splits = one_by_one(cache, list_request(uid))
        split_ids = [(await anext(splits))["split_id"]]
        async for _ in cache.verify():
            pass
        assert cache.status.repaired_rows == 10
        split_ids += [split["split_id"] async for split in splits]
        assert sorted(split_ids) == numbered(10)
