"""Publishes that run concurrently with each other, and with everything that locks their index."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import asyncpg
import pytest

from proxy.proto.quickwit.common_pb2 import IndexUid
from tests.support.documents import (
    DOC_MAPPING_UID,
    ULID_TEXT,
    compact,
    delta,
    index_config,
    offset,
    shard_ids,
    source_config,
)
from tests.support.metastore import CallError, MetastoreDriver

SOURCES = [source_config("checkpoint", "void"), source_config("shard", "ingest")]
FIRST_RECORD = ("", offset(1))
# The arguments with which each kind of publish conflicts with a repetition of itself.
PUBLISHES: dict[str, dict[str, Any]] = {
    "merge": {"replaced": ["input"]},
    "shard": {"checkpoint": delta("shard", a=FIRST_RECORD), "token": ULID_TEXT},
    "checkpoint": {"checkpoint": delta("checkpoint", a=FIRST_RECORD)},
}
CONFIG_SECTIONS = ("search_settings", "indexing_settings", "doc_mapping", "ingest_settings")
LOCKING_REQUESTS: dict[str, dict[str, Any]] = {
    "UpdateIndex": {f"{name}_json": compact(index_config()[name]) for name in CONFIG_SECTIONS},
    "AddSource": {"source_config_json": compact(source_config("new", "void"))},
    "UpdateSource": {"source_config_json": compact(SOURCES[1] | {"num_pipelines": 2})},
    "ToggleSource": {"source_id": "shard", "enable": False},
    "DeleteSource": {"source_id": "shard"},
    "ResetSourceCheckpoint": {"source_id": "checkpoint"},
    "DeleteIndex": {},
}


@pytest.fixture
async def uid(metastore: MetastoreDriver) -> IndexUid:
    """An index with a published split, two staged ones and a shard."""
    uid = await metastore.create_index("web-logs", *SOURCES)
    await metastore.insert_shard(uid, "a", source_id="shard")
    await metastore.stage_and_publish(uid, "input")
    await metastore.stage(uid, "first", "second")
    return uid


@asynccontextmanager
async def holding_lock(database_uri: str, sql: str) -> AsyncIterator[None]:
    connection = await asyncpg.connect(database_uri)
    try:
        async with connection.transaction():
            await connection.execute(sql)
            yield
    finally:
        await connection.close()


async def run_in_queue(
    metastore: MetastoreDriver, database_uri: str, *calls: Callable[[], Awaitable[object]]
) -> list[str | None]:
    """Block a publish of `first`, and require that each further call waits for it.

    Returns:
        The error variant of each call, or None if it succeeded.
    """

    async def outcome(call: Callable[[], Awaitable[object]]) -> str | None:
        try:
            await call()
        except CallError as error:
            return error.variant
        return None

    tasks = []
    async with holding_lock(database_uri, "SELECT FROM splits WHERE split_id = 'first' FOR UPDATE"):
        for call in calls:
            tasks.append(asyncio.create_task(outcome(call)))
            await metastore.wait_for_locks(len(tasks))
    return await asyncio.gather(*tasks)


@pytest.mark.parametrize(
    ("kind", "variant"),
    [
        ("merge", "FailedPrecondition"),
        ("shard", "InvalidArgument"),
        ("checkpoint", "FailedPrecondition"),
    ],
)
async def test_only_one_of_two_conflicting_publishes_succeeds(
    metastores: list[MetastoreDriver], database_uri: str, uid: IndexUid, kind: str, variant: str
) -> None:
    first, second = metastores
    outcomes = await run_in_queue(
        first,
        database_uri,
        partial(first.publish, uid, "first", **PUBLISHES[kind]),
        partial(second.publish, uid, "second", **PUBLISHES[kind]),
    )
    assert outcomes == [None, variant]
    states = await first.states()
    assert (states["first"], states["second"]) == ("Published", "Staged")


@pytest.mark.parametrize("kind", PUBLISHES)
async def test_concurrent_publish_does_not_undo_a_checkpoint(
    metastores: list[MetastoreDriver], database_uri: str, uid: IndexUid, kind: str
) -> None:
    first, second = metastores
    outcomes = await run_in_queue(
        first,
        database_uri,
        partial(first.publish, uid, "first", checkpoint=delta("checkpoint", b=FIRST_RECORD)),
        partial(second.publish, uid, "second", **PUBLISHES[kind]),
    )
    assert outcomes == [None, None]
    assert (await first.checkpoint())["checkpoint"]["b"] == offset(1)


@pytest.mark.parametrize("kind", PUBLISHES)
@pytest.mark.parametrize("rpc", LOCKING_REQUESTS)
async def test_index_change_waits_for_a_running_publish_and_is_not_starved(
    metastores: list[MetastoreDriver], database_uri: str, uid: IndexUid, rpc: str, kind: str
) -> None:
    first, second = metastores
    publish, change, _ = await run_in_queue(
        first,
        database_uri,
        partial(first.publish, uid, "first", **PUBLISHES[kind]),
        partial(second.call, rpc, index_uid=uid, **LOCKING_REQUESTS[rpc]),
        partial(first.publish, uid, "second"),
    )
    assert (publish, change) == (None, None)
    if rpc == "DeleteIndex":
        assert await first.states() == {}
        return
    states = await first.states()
    assert (states["first"], states["second"]) == ("Published", "Published")
    has_checkpoint = kind == "checkpoint" and rpc != "ResetSourceCheckpoint"
    assert bool((await first.checkpoint()).get("checkpoint")) == has_checkpoint
    assert bool(await first.shards()) == (rpc != "DeleteSource")


@pytest.mark.parametrize("kind", PUBLISHES)
@pytest.mark.parametrize("rpc", ["OpenShards", "CreateDeleteTask"])
async def test_inserts_that_reference_the_index_wait_for_a_running_publish(
    metastores: list[MetastoreDriver], database_uri: str, uid: IndexUid, rpc: str, kind: str
) -> None:
    """Their foreign keys take a shared lock on the index row."""
    first, second = metastores
    shard = {
        "index_uid": uid,
        "source_id": "shard",
        "shard_id": shard_ids("b")[0],
        "doc_mapping_uid": DOC_MAPPING_UID,
    }
    requests: dict[str, dict[str, Any]] = {
        "OpenShards": {"subrequests": [shard]},
        "CreateDeleteTask": {"index_uid": uid, "query_ast": compact({"type": "match_all"})},
    }
    outcomes = await run_in_queue(
        first,
        database_uri,
        partial(first.publish, uid, "first", **PUBLISHES[kind]),
        partial(second.stage, uid, "first"),
        partial(second.call, rpc, **requests[rpc]),
    )
    # Staging the split again must not undo its publish.
    assert outcomes == [None, "FailedPrecondition", None]
    assert (await first.states())["first"] == "Published"


@pytest.mark.parametrize("kind", PUBLISHES)
async def test_publish_sees_a_change_by_another_lock_holder(
    metastore: MetastoreDriver, database_uri: str, uid: IndexUid, kind: str
) -> None:
    """Quickwit's own nodes lock the row in this way."""
    delete_sources = """
        SELECT FROM indexes FOR UPDATE;
        UPDATE indexes
        SET index_metadata_json = jsonb_set(index_metadata_json::jsonb, '{sources}', '[]')
    """
    async with holding_lock(database_uri, delete_sources):
        publish = asyncio.create_task(metastore.publish(uid, "first", **PUBLISHES[kind]))
        await metastore.wait_for_locks()
    if kind == "merge":
        await publish
    else:
        with pytest.raises(CallError) as caught:
            await publish
        assert caught.value.variant == "NotFound"
    assert (await metastore.metadata())["sources"] == []
