"""Random writes, and after each few of them random questions: the copy answers as the database."""

from __future__ import annotations

import asyncio
import random
import time
from contextlib import AsyncExitStack, suppress
from datetime import timedelta
from typing import Any

import pytest

from proxy.cache import cache as copy
from proxy.cache import follower
from proxy.errors import MetastoreError
from tests.cache.support import Copied, answer
from tests.support.cluster import scaled
from tests.support.documents import (
    ULID_TEXT,
    Document,
    compact,
    index_config,
    source_config,
    split_metadata,
    split_query,
    tag,
    uid_text,
    unknown_uid,
)

SECONDS = scaled(60)
QUESTIONS = 25

INDEX_IDS = ["logs", "logs-1", "logs_1", "logsx1", "traces.a"]
PATTERNS = ["*", "logs*", "logs_*", "logs_1", "l*1", "traces.a", "none", "*.a", "LOGS*"]
SPLIT_IDS = [f"split-{number:02}" for number in range(40)]
TAGS = ["a", "a:1", "1", "é\n", ",", '"', "$1 ?1", "_", "%"]
LIMIT = 2**63 - 1
# Times collide often, so that each bound has ties on it.
TIMES = [-LIMIT - 1, -LIMIT, -(2**62), -1, *range(20), 1000, 2**40, 2**62, LIMIT - 1, LIMIT]


class Writer:
    """Makes random changes. Those that the metastore refuses change nothing."""

    def __init__(self, copied: Copied, dice: random.Random) -> None:
        self._copied = copied
        self._dice = dice
        self._deletable: dict[str, list[str]] = {}
        self.uids: list[Any] = []
        # Held from the start of a transaction to its first change, however busy the machine is.
        self.turn = asyncio.Lock()

    async def change(self, count: int) -> None:
        """Make some changes, one after the other.

        Splits are deleted only where the copy can have seen them marked: others it finds later.
        """
        self._deletable = {
            uid_text(uid): await self._in_state(uid, "MarkedForDeletion") for uid in self.uids
        }
        for _ in range(count):
            uid = self._dice.choice(self.uids) if self.uids else None
            if uid is None or self._dice.random() < 0.05:
                change = self._create_index()
            else:
                changes = {
                    self._stage: 5,
                    self._publish: 8,
                    self._mark: 2,
                    self._delete: 2,
                    self._stamp: 2,
                    self._change_index: 2,
                    self._delete_index: 0.3,
                }
                (chosen,) = self._dice.choices([*changes], [*changes.values()])
                change = chosen(uid, self._dice.sample(SPLIT_IDS, self._dice.randrange(1, 12)))
            with suppress(MetastoreError):
                async with self.turn:
                    await change

    async def _create_index(self) -> None:
        self.uids.append(await self._copied.create_index(self._dice.choice(INDEX_IDS)))
        # Some are of indexes that were deleted.
        del self.uids[:-8]

    async def _delete_index(self, uid: Any, _: list[str]) -> None:
        await self._copied.write("DeleteIndex", index_uid=uid)

    async def _change_index(self, uid: Any, split_ids: list[str]) -> None:
        config, source = index_config(uid.index_id), {"source_id": "kafka-a"}
        config["indexing_settings"]["commit_timeout_secs"] = len(split_ids)
        parts = ("search_settings", "indexing_settings", "doc_mapping", "ingest_settings")
        changed = {"source_config_json": compact(source_config(num_pipelines=len(split_ids)))}
        requests = {
            "UpdateIndex": {f"{part}_json": compact(config[part]) for part in parts},
            "ToggleSource": source | {"enable": self._dice.random() < 0.5},
            **dict.fromkeys(("AddSource", "UpdateSource"), changed),
            **dict.fromkeys(("DeleteSource", "ResetSourceCheckpoint"), source),
        }
        name = self._dice.choice([*requests])
        await self._copied.write(name, index_uid=uid, **requests[name])

    async def _stage(self, uid: Any, split_ids: list[str]) -> None:
        splits = compact([random_split(self._dice, split_id) for split_id in split_ids])
        await self._copied.write(
            "StageSplits", index_uid=uid, split_metadata_list_serialized_json=splits
        )

    async def _publish(self, uid: Any, _: list[str]) -> None:
        staged = await self._in_state(uid, "Staged")
        replaced = []
        if self._dice.random() < 0.4:
            replaced = (await self._in_state(uid, "Published"))[:5]
        await self._copied.write(
            "PublishSplits", index_uid=uid, staged_split_ids=staged, replaced_split_ids=replaced
        )

    async def _mark(self, uid: Any, split_ids: list[str]) -> None:
        await self._copied.write("MarkSplitsForDeletion", index_uid=uid, split_ids=split_ids)

    async def _delete(self, uid: Any, _: list[str]) -> None:
        split_ids = self._deletable.pop(uid_text(uid), None)
        await self._copied.write("DeleteSplits", index_uid=uid, split_ids=split_ids)

    async def _stamp(self, uid: Any, split_ids: list[str]) -> None:
        await self._copied.write(
            "UpdateSplitsDeleteOpstamp",
            index_uid=uid,
            split_ids=split_ids,
            delete_opstamp=self._dice.randrange(100),
        )

    async def _in_state(self, uid: Any, state: str) -> list[str]:
        rows = await self._copied.primary.database.fetch(
            "SELECT split_id FROM splits WHERE index_uid = $1 AND split_state = $2",
            uid_text(uid),
            state,
        )
        return self._dice.sample([row["split_id"] for row in rows], len(rows))


def random_split(dice: random.Random, split_id: str) -> Document:
    """Return the metadata of a split."""
    start, end = dice.choice(TIMES), dice.choice(TIMES)
    if dice.random() < 0.7:
        end = min(start + dice.randrange(9), LIMIT)
    time_range = None if dice.random() < 0.2 else {"start": start, "end": end}
    return split_metadata(
        split_id, time_range=time_range, tags=dice.sample(TAGS, dice.randrange(4))
    )


async def commit_late(
    copied: Copied, dice: random.Random, uid: Any, turn: asyncio.Lock, is_quiet: asyncio.Lock
) -> None:
    """Go on changing the splits of an index in transactions that take up to a second.

    They end in another order than they began, and not while `is_quiet` is held.
    """
    while True:
        async with AsyncExitStack() as stack:
            await turn.acquire()
            transaction = copied.primary.database.transaction()
            connection = await stack.enter_async_context(transaction)
            await connection.execute(
                """
                UPDATE splits SET
                    update_timestamp = CURRENT_TIMESTAMP AT TIME ZONE 'UTC',
                    split_state = CASE split_state WHEN 'Staged' THEN 'Published' ELSE 'Staged' END
                WHERE index_uid = $1 AND split_id = ANY($2)
                """,
                uid_text(uid),
                dice.sample(SPLIT_IDS, 9),
            )
            turn.release()
            await asyncio.sleep(dice.random())
            await is_quiet.acquire()
        is_quiet.release()


class Reader:
    """Asks the copy and the standby the same random questions."""

    def __init__(self, copied: Copied, dice: random.Random) -> None:
        self._copied = copied
        self._dice = dice
        self.found = 0

    async def compare(self, uids: list[Any]) -> None:
        """Ask a question, and compare the answers."""
        name, fields = self._question(uids)
        expected = await answer(self._copied.standby, name, **fields)
        actual = await answer(self._copied.copy, name, **fields)
        assert actual == expected, (name, fields)
        self.found += isinstance(expected, list) and len(expected) > 0

    def _question(self, uids: list[Any]) -> tuple[str, Document]:
        dice = self._dice
        uids = [*uids, unknown_uid("logs")]
        kind = dice.randrange(8)
        if kind == 0:
            name = {"index_uid": dice.choice(uids)}
            return "IndexMetadata", name if dice.random() < 0.5 else self._id()
        if kind == 1:
            names = [{"index_uid": uid} for uid in dice.sample(uids, 1)] + [self._id(), {}]
            return "IndexesMetadata", {"subrequests": dice.choices(names, k=3)}
        if kind == 2:
            patterns = dice.choices(PATTERNS, k=dice.randrange(3))
            unwanted = [f"-{pattern}" for pattern in dice.choices(PATTERNS, k=dice.randrange(3))]
            return "ListIndexesMetadata", {"index_id_patterns": patterns + unwanted}
        searched = [uid_text(uid) for uid in dice.choices(uids, k=dice.randrange(5))]
        if dice.random() < 0.1:
            searched += [f"other-{number}:{ULID_TEXT}" for number in range(3000)]
        query = split_query(
            index_uids=searched,
            split_states=["Published"],
            time_range={"start": self._bound(), "end": self._bound()},
            tags=self._tags() if dice.random() < 0.5 else None,
        )
        return "ListSplits", {"query_json": compact(query)}

    def _id(self) -> Document:
        return {"index_id": self._dice.choice([*INDEX_IDS, "none"])}

    def _bound(self) -> Any:
        kind = self._dice.choice(["Unbounded", "Included", "Excluded"])
        return kind if kind == "Unbounded" else {kind: self._dice.choice(TIMES)}

    def _tags(self, depth: int = 0) -> Document:
        dice = self._dice
        if depth == 2 or dice.random() < 0.5:
            return tag(dice.choice([*TAGS, "none"]), dice.random() < 0.7)
        children = [self._tags(depth + 1) for _ in range(dice.randrange(4))]
        return {dice.choice(["And", "Or"]): children}


async def test_answers_as_the_database(copied: Copied, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copy, "PAUSE", 0.02)
    monkeypatch.setattr(follower, "SHARE_WITH_INDEX", 1)
    # The copy has to keep up by following alone.
    monkeypatch.setattr(follower, "COMPARE_INTERVAL", 1e9)
    monkeypatch.setattr(follower, "WAIT", timedelta(0))
    dice = random.Random()
    writer, reader = Writer(copied, dice), Reader(copied, dice)
    is_quiet = asyncio.Lock()
    late_uids = [await copied.create_index(f"late-{number}") for number in range(3)]
    for uid in late_uids:
        await copied.publish(uid, *SPLIT_IDS)
    locks = writer.turn, is_quiet
    async with asyncio.timeout(SECONDS + 120), asyncio.TaskGroup() as tasks:
        late = [tasks.create_task(commit_late(copied, dice, uid, *locks)) for uid in late_uids]
        deadline = time.monotonic() + SECONDS
        while time.monotonic() < deadline or reader.found <= 5 * SECONDS:
            await writer.change(dice.randrange(1, 30))
            async with is_quiet:
                await copied.follow()
                for _ in range(QUESTIONS):
                    await reader.compare([*late_uids, *writer.uids])
        for task in late:
            task.cancel()
    await copied.follow()
    count = "SELECT count(*) FROM splits WHERE split_state = 'Published'"
    assert copied.copy.splits == await copied.standby.database.fetchval(count)
