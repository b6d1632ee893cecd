"""Lists of splits: their order, the text of each split, and how they are streamed."""

from __future__ import annotations

import asyncio
import json
import tracemalloc
from contextlib import aclosing
from typing import Any

import pytest

from proxy.metastore.list_splits import list_splits
from proxy.postgres import Database
from tests.metastore.splits import UID, fill, list_request, listed, numbered, splits_in
from tests.support.documents import Document, compact, split_metadata
from tests.support.waiting import until

MANY = 20_000
MIB = 2**20
# Never to be taken for keys.
TAG = '\\","index_uid":"x","create_timestamp":1,"delete_opstamp":2,'
STORED = split_metadata("a", create_timestamp=1, delete_opstamp=2, index_uid="b:c", tags=[TAG])
LISTED = {
    **STORED,
    "index_uid": UID,
    "create_timestamp": 41,
    "delete_opstamp": 7,
    "split_state": "Published",
    "publish_timestamp": None,
}


def in_use(database: Database) -> int:
    stats = database.stats()
    return stats.open - stats.idle


class TestText:
    async def read(self, database: Database, document: Document | str) -> Document:
        """Return the split that is listed for a stored document."""
        await fill(database, ["a"])
        text = document if isinstance(document, str) else compact(document)
        await database.execute(
            "UPDATE splits SET split_metadata_json = $1, delete_opstamp = 7,"
            " create_timestamp = '1970-01-01 00:00:41.9', publish_timestamp = NULL",
            text,
        )
        (message,) = [each async for each in list_splits(database, list_request())]
        pairs: list[str] = []

        def collect(members: list[tuple[str, Any]]) -> Document:
            pairs[:] = [key for key, _ in members]
            return dict(members)

        (split,) = splits_in(message, object_pairs_hook=collect)
        assert len(pairs) == len(set(pairs)), "a key that comes twice is an error for clients"
        assert isinstance(split.pop("update_timestamp"), int)
        return dict(split)

    @pytest.mark.parametrize(
        "document",
        [
            STORED,
            {key: STORED[key] for key in ("index_uid", "create_timestamp", "delete_opstamp")}
            | STORED,
            dict(reversed(STORED.items())),
            json.dumps(STORED, indent=2),
            compact(STORED).replace('"b:c",', '"b:c", '),
            {"index_id": "web-logs", **{k: v for k, v in STORED.items() if k != "index_uid"}},
            {k: v for k, v in STORED.items() if k not in ("create_timestamp", "delete_opstamp")},
            STORED | {"index_uid": 'b"c'},
        ],
        ids=[
            "as Quickwit writes it",
            "as it is staged here",
            "reversed",
            "indented",
            "space after the index",
            "old name of the index",
            "without two keys",
            "quote in the index",
        ],
    )
    async def test_columns_win_over_any_form_of_the_document(
        self, database: Database, document: Document | str
    ) -> None:
        assert await self.read(database, document) == LISTED

    async def test_unknown_keys_are_listed(self, database: Database) -> None:
        extra = {"later": {"index_uid": "x", "create_timestamp": 1, "delete_opstamp": 2}}
        assert await self.read(database, STORED | extra) == LISTED | extra


class TestStream:
    async def test_a_large_list_takes_little_memory(self, database: Database) -> None:
        await fill(database, numbered(MANY), tags=["x" * 1000])
        sizes = []
        tracemalloc.start()
        try:
            async for message in list_splits(database, list_request()):
                sizes.append(message.count(b'"split_id"'))
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert sizes == [100] * 20 + [200] * ((MANY - 2000) // 200)
        # The list itself has over 20 MiB.
        assert peak < 8 * MIB

    @pytest.mark.parametrize(("count", "held"), [(250, 0), (251, 0), (3000, 1)])
    async def test_only_a_long_list_holds_a_connection(
        self, database: Database, count: int, held: int
    ) -> None:
        await fill(database, numbered(count))
        async with aclosing(list_splits(database, list_request())) as messages:
            await anext(messages)
            assert in_use(database) == held
        assert in_use(database) == 0

    async def test_a_cancelled_list_releases_its_connection(self, database: Database) -> None:
        await fill(database, numbered(3000))
        async with database.transaction() as other:
            await other.execute("LOCK TABLE splits IN ACCESS EXCLUSIVE MODE")
            task = asyncio.create_task(listed(database))
            await until(lambda: in_use(database) == 2)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            await until(lambda: in_use(database) == 1)
        assert len(await listed(database)) == 3000

    @pytest.mark.parametrize("tag", ["a" * 1000, "é" * 500, '"' * 500])
    async def test_messages_keep_to_the_largest_size(self, database: Database, tag: str) -> None:
        await fill(database, numbered(300), tags=[tag])
        limit = 20_000
        stream = list_splits(database, list_request(), max_message_size=limit)
        messages = [message async for message in stream]
        assert all(len(message) <= limit for message in messages)
        found = [split["split_id"] for message in messages for split in splits_in(message)]
        assert sorted(found) == numbered(300)
