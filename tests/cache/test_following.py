"""What a copy must not lose, and what it does when it cannot follow."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import time
from contextlib import aclosing, closing
from pathlib import Path
from typing import Any

import pytest

from proxy.cache import cache as copy
from proxy.cache import follower, store
from proxy.postgres.migrations import CHANGES_INDEX
from proxy.rpcs import RPCS
from tests.cache.support import Copied, answer, list_request, read
from tests.postgres.support import Network
from tests.support.documents import compact, split_query, uid_text
from tests.support.pairs import QuickPair
from tests.support.postgres import create_schema
from tests.support.waiting import until

MANY = [f"{number:04}" for number in range(5000)]


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have the copy ask more often."""
    monkeypatch.setattr(copy, "PAUSE", 0.05)
    monkeypatch.setattr(follower, "SHARE", 1)
    monkeypatch.setattr(copy, "RECONNECT_INTERVAL", 0.5)


async def test_a_slow_list_is_one_snapshot(copied: Copied) -> None:
    uid = await copied.create_index("logs")
    await copied.publish(uid, *MANY)
    await copied.follow()
    async with aclosing(read(copied.copy, RPCS["ListSplits"], list_request(uid))) as messages:
        found = json.loads((await anext(messages)).splits_serialized_json)
        await copied.publish(uid, "merged", replaced=MANY)
        await copied.follow()
        assert await copied.listed(uid) == {"merged"}
        async for message in messages:
            found += json.loads(message.splits_serialized_json)
    assert sorted(split["split_id"] for split in found) == MANY


async def test_a_transaction_that_ends_before_an_older_one(copied: Copied) -> None:
    uid = await copied.create_index("logs")
    await copied.publish(uid, "a", "b", "c")
    async with copied.marking("a"):
        async with copied.marking("b"):
            await copied.publish(uid, "d")
            await copied.follow()
            assert await copied.listed(uid) == {"a", "b", "c", "d"}
        await copied.follow()
        assert await copied.listed(uid) == {"a", "c", "d"}
    await copied.follow()
    assert await copied.listed(uid) == {"c", "d"}


async def test_a_transaction_that_stays_open_has_nothing_read_twice(
    copied: Copied, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    monkeypatch.setattr(follower, "MAX_CHANGES", 30)
    uid = await copied.create_index("logs")
    await copied.publish(uid, "a")
    async with copied.marking("a"):
        for start in range(0, 60, 20):
            await copied.publish(uid, *MANY[start : start + 20])
            await copied.follow()
        async with copied.another() as other:
            await copied.follow(other)
    await copied.follow()
    assert await copied.listed(uid) == {*MANY[:60]}
    assert "anew" not in caplog.text


async def test_a_change_by_hand_that_leaves_time_and_size_alone(
    copied: Copied, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(follower, "COMPARE_INTERVAL", 0.1)
    monkeypatch.setattr(follower, "THOROUGH_EVERY", 1)
    uid = await copied.create_index("logs")
    await copied.publish(uid, "a")
    async with copied.another() as other:
        await copied.follow(other)
        await copied.primary.database.execute(
            "UPDATE splits SET delete_opstamp = 7, update_timestamp = '2001-01-01'"
        )

        async def is_changed() -> bool:
            (split,) = await answer(other, "ListSplits", query_json=list_request(uid).query_json)
            return bool(split["delete_opstamp"] == 7)

        await until(is_changed)


async def test_a_database_without_our_index_is_followed(copied: Copied) -> None:
    await copied.primary.database.execute(f"DROP INDEX {CHANGES_INDEX}")
    uid = await copied.create_index("logs")
    await copied.publish(uid, "a", "b", footer_offsets={"start": 0, "end": 2**63 - 1})
    await copied.follow()
    await copied.publish(uid, "c", replaced=["a"])
    await copied.follow()
    assert await copied.listed(uid) == {"b", "c"}


async def test_changes_that_a_standby_shows_late(
    copied: Copied, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(follower, "COMPARE_INTERVAL", 1e9)
    uid = await copied.create_index("logs")
    await copied.publish(uid, "a", "b", "c")
    await copied.primary.database.execute(
        "UPDATE splits SET update_timestamp = update_timestamp - '1 hour'::interval"
    )
    async with copied.another() as other:
        await copied.follow(other)
        async with copied.marking("b", "now() - '50 minutes'::interval"):
            pass
        await copied.follow(other)
        assert await copied.listed(uid, other) == {"a", "c"}


async def test_splits_that_vanish_without_a_trace(
    copied: Copied, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(follower, "COMPARE_INTERVAL", 0.5)
    uid = await copied.create_index("logs")
    await copied.publish(uid, "a", "b", "c")
    await copied.follow()
    await copied.primary.database.execute("DELETE FROM splits WHERE split_id <> 'b'")
    await until(lambda: _is_listed(copied, uid, {"b"}))
    # More than the copy reads at once: it loads everything anew.
    monkeypatch.setattr(follower, "MAX_CHANGES", 100)
    await copied.publish(uid, *MANY)
    await until(lambda: _is_listed(copied, uid, {"b", *MANY}))


async def _is_listed(copied: Copied, uid: Any, expected: set[str]) -> bool:
    return await copied.listed(uid) == expected


async def test_a_server_that_restarts_is_promoted_or_left_for_another() -> None:
    async with QuickPair() as pair:
        await pair.create_database("quickwit")
        await create_schema(pair.primary_uri("quickwit"))
        await pair.wait_caught_up()
        async with (
            Network(pair.standby_uri("quickwit")).run() as network,
            Copied(pair, "quickwit", network.uri) as copied,
        ):
            uid = await copied.create_index("logs")
            await copied.publish(uid, "a")
            await copied.follow()

            await pair.standby.kill()
            await copied.publish(uid, "b")
            await until(lambda: copied.copy.problem)
            assert await copied.listed(uid) == {"a"}
            await pair.standby.start()
            await until(lambda: _is_listed(copied, uid, {"a", "b"}))

            # The name of the standby stands for the primary now, and the standby goes its own way.
            network.targets = [network.target(pair.primary_uri())]
            await pair.promote()
            await copied.publish(uid, "c")
            connection = await copied.standby.database.connect()
            await until(lambda: _is_listed(copied, uid, {"a", "b", "c"}))
            await connection.close()


async def test_a_file_that_cannot_be_written(
    copied: Copied, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    uid = await copied.create_index("logs")
    await copied.publish(uid, "a")
    await copied.follow()
    monkeypatch.setattr(copy, "RETRY_PAUSE", 0.01)
    with monkeypatch.context() as full:
        full.setattr(store, "SETTINGS", f"{store.SETTINGS} PRAGMA max_page_count = 40;")
        async with copied.another(tmp_path) as other:
            await until(lambda: other.freshness)
            await copied.publish(uid, *MANY)
            await until(lambda: "full" in other.problem)
            assert await copied.listed(uid, other) == {"a"}
    missing = tmp_path / "file" / "folder"
    missing.parent.touch()
    async with copied.another(missing) as other:
        await until(lambda: "file" in other.problem)


async def test_files_are_deleted(copied: Copied, tmp_path: Path) -> None:
    (tmp_path / f"{store.PREFIX}killed").mkdir()
    async with copied.another(tmp_path) as other:
        await until(lambda: other.freshness)
        before = os.listdir(tmp_path)
        assert f"{store.PREFIX}killed" not in before
        # Another process leaves the files alone that are in use.
        async with copied.another(tmp_path) as third:
            await until(lambda: third.freshness)
            assert {*before} < {*os.listdir(tmp_path)}
    assert os.listdir(tmp_path) == []


async def test_a_copy_that_ends_as_its_file_is_made_leaves_nothing(
    copied: Copied, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    slow = "WITH RECURSIVE r AS (SELECT 1 UNION ALL SELECT 1 FROM r LIMIT 5e5) SELECT * FROM r;"
    monkeypatch.setattr(store, "SETTINGS", store.SETTINGS + slow)
    async with copied.another(tmp_path):
        await until(lambda: os.listdir(tmp_path))
    assert os.listdir(tmp_path) == []


async def test_a_copy_that_cannot_follow_warns_long_before_it_is_30_minutes_old(
    copied: Copied, monkeypatch: pytest.MonkeyPatch
) -> None:
    await copied.follow()
    await copied.primary.database.execute("ALTER TABLE splits RENAME TO gone")
    await until(lambda: copied.copy.problem)
    assert not copied.copy.warning
    monkeypatch.setattr(copy, "monotonic", lambda: time.monotonic() + 90)
    assert "When it is 30 minutes old" in copied.copy.warning
    assert '"splits" does not exist' in copied.copy.warning


async def test_a_file_that_is_gone_is_made_anew(copied: Copied, tmp_path: Path) -> None:
    uid = await copied.create_index("logs")
    await copied.publish(uid, "a")
    async with copied.another(tmp_path) as other:
        await copied.follow(other)
        for directory in os.listdir(tmp_path):
            shutil.rmtree(tmp_path / directory)

        request = list_request(uid)
        error, text = await answer(other, "ListSplits", query_json=request.query_json)
        assert "Unavailable" in error
        assert "cannot be read" in text

        async def is_read() -> bool:
            found = await answer(other, "ListSplits", query_json=request.query_json)
            return isinstance(found, list) and len(found) == 1

        await until(is_read)


async def test_odd_rows_and_requests_do_not_cost_the_copy(
    copied: Copied, caplog: pytest.LogCaptureFixture
) -> None:
    uid = await copied.create_index("logs")
    await copied.publish(uid, "a")
    await copied.primary.database.execute("UPDATE splits SET tags = '{x,NULL}'")
    await copied.follow()
    caplog.set_level("INFO")
    caplog.clear()
    query = split_query(index_uids=[uid_text(uid)], split_states=["Published"])
    too_early = {"start": {"Included": -(2**63) - 1}, "end": "Unbounded"}
    for odd in ({"tags": {"Or": [{"And": []}] * 20_000}}, {"time_range": too_early}):
        error, _ = await answer(copied.copy, "ListSplits", query_json=compact(query | odd))
        assert "Unavailable" in error
    found, _ = await answer(copied.copy, "IndexesMetadata", subrequests=[{"index_id": "logs\0"}])
    assert not found
    await copied.follow()
    assert "is loaded" not in caplog.text


async def test_a_cancelled_read_ends_its_statement(tmp_path: Path) -> None:
    endless = "WITH RECURSIVE r AS (SELECT 1 UNION ALL SELECT 1 FROM r) SELECT count(*) FROM r"
    with closing(store.Store()) as file:
        file.open(str(tmp_path))
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(file.read(endless, (), batch_rows=1)), 0.05)
        assert [rows[0][0] async for rows in file.read("SELECT 7", (), batch_rows=2)] == [7]


async def test_an_old_copy_makes_room_for_a_new_one(
    copied: Copied, monkeypatch: pytest.MonkeyPatch
) -> None:
    uid = await copied.create_index("logs")
    await copied.follow()
    monkeypatch.setattr(store, "SETTINGS", f"{store.SETTINGS} PRAGMA max_page_count = 40;")
    monkeypatch.setattr(follower, "MAX_CHANGES", 2500)
    await copied.publish(uid, *MANY)
    await until(lambda: "full" in copied.copy.problem)
    assert copied.copy.freshness is None


async def test_the_age_of_one_server_is_not_taken_for_that_of_another(
    copied: Copied, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copied.standby.database, "is_on", lambda _: False)
    async with copied.another() as other:
        await until(lambda: not other.problem)
        assert other.freshness is None
