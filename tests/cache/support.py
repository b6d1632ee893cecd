"""A database, a local copy that follows its standby, and the answers of both to one request."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, Self

import zstandard

from proxy.cache import Cache
from proxy.config import PoolSettings
from proxy.errors import MetastoreError
from proxy.metastore import Metastore
from proxy.postgres import migrations
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.routing.freshness import Freshness, LagSource
from proxy.rpcs import RPCS, Rpc
from tests.postgres.support import database_at
from tests.support.documents import compact, index_config, split_metadata, split_query, uid_text
from tests.support.processes import PostgresPair
from tests.support.waiting import until


class Copied:
    """`primary` and `standby` are the metastore on either server; `copy` follows the standby."""

    def __init__(self, pair: PostgresPair, database: str, standby_uri: str = "") -> None:
        """Prepare them; `standby_uri` is another way to the standby."""
        self.pair = pair
        self.primary = Metastore(database_at(pair.primary_uri(database), PoolSettings()))
        self.standby = Metastore(
            database_at(standby_uri or pair.standby_uri(database), PoolSettings(), read_only=True)
        )
        self.copy: Cache
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        for metastore in (self.primary, self.standby):
            await metastore.database.open()
            self._stack.push_async_callback(metastore.database.close)
        await migrations.apply_deferred(self.primary.database)
        await self.pair.wait_caught_up()
        self.copy = await self._stack.enter_async_context(self.another())
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    @asynccontextmanager
    async def another(self, folder: Path | None = None) -> AsyncIterator[Cache]:
        """Run one more copy of the standby, in a folder."""
        copy = Cache(self.standby.database, fresh_now, folder and str(folder))
        running = asyncio.create_task(copy.run())
        try:
            yield copy
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)

    @asynccontextmanager
    async def marking(self, split_id: str, now: str = "CURRENT_TIMESTAMP") -> AsyncIterator[None]:
        """Mark a split for deletion in a transaction that is committed at the end of the block."""
        async with self.primary.database.transaction() as connection:
            await connection.execute(
                "UPDATE splits SET split_state = 'MarkedForDeletion',"
                f" update_timestamp = ({now}) AT TIME ZONE 'UTC' WHERE split_id = $1",
                split_id,
            )
            yield

    async def write(self, rpc: str, **fields: Any) -> Any:
        """Make a call on the primary."""
        return await self.primary.unary(RPCS[rpc], RPCS[rpc].request_type(**fields))

    async def create_index(self, index_id: str) -> Any:
        """Create an index and return its UID."""
        config = compact(index_config(index_id))
        return (await self.write("CreateIndex", index_config_json=config)).index_uid

    async def publish(self, uid: Any, *split_ids: str, replaced: Any = (), **metadata: Any) -> None:
        """Stage and publish splits that are alike but for their IDs."""
        splits = compact([split_metadata(split_id, **metadata) for split_id in split_ids])
        await self.write("StageSplits", index_uid=uid, split_metadata_list_serialized_json=splits)
        await self.write(
            "PublishSplits", index_uid=uid, staged_split_ids=split_ids, replaced_split_ids=replaced
        )

    async def follow(self, copy: Cache | None = None) -> None:
        """Wait until the copy, or another one, has all that is committed on the primary."""
        await self.pair.wait_caught_up()
        now, copy = time.monotonic(), copy or self.copy
        await until(lambda: copy.freshness and copy.freshness.as_of > now, lambda: copy.problem)

    async def listed(self, uid: Any, copy: Cache | None = None) -> set[str]:
        """Return the IDs of the splits that the copy, or another one, lists for an index."""
        found = await answer(
            copy or self.copy, "ListSplits", query_json=list_request(uid).query_json
        )
        return {split["split_id"] for split in found}


def fresh_now() -> Freshness:
    """Say that the database is up to date."""
    return Freshness(time.monotonic(), LagSource.WAL)


def list_request(uid: Any) -> pb.ListSplitsRequest:
    """Return the request for all published splits of an index."""
    query = split_query(index_uids=[uid_text(uid)], split_states=["Published"])
    return pb.ListSplitsRequest(query_json=compact(query))


async def read(source: Metastore | Cache, rpc: Rpc, request: Any) -> AsyncGenerator[Any, None]:
    """Yield the messages of an answer."""
    if isinstance(source, Cache):
        search = source.search(rpc, request)
        assert search is not None
        async for raw in search:
            yield rpc.response_type.FromString(raw)
    elif rpc.is_streaming:
        async for raw in source.stream(rpc, request):
            yield rpc.response_type.FromString(raw)
    else:
        yield await source.unary(rpc, request)


async def answer(source: Metastore | Cache, name: str, **fields: Any) -> Any:
    """Return an answer in a form that can be compared, whatever its order; or its error."""
    rpc = RPCS[name]
    request = rpc.request_type(**fields)
    try:
        messages = [message async for message in read(source, rpc, request)]
        if rpc.is_streaming:
            texts = [message.splits_serialized_json for message in messages]
            splits = [split for text in texts for split in json.loads(text)]
            return sorted(splits, key=lambda split: (split["index_uid"], split["split_id"]))
        (found,) = messages
    except MetastoreError as error:
        return repr(error), str(error)
    if isinstance(found, pb.IndexMetadataResponse):
        return json.loads(found.index_metadata_serialized_json)
    text = zstandard.ZstdDecompressor().decompressobj().decompress(found.indexes_metadata_json_zstd)
    failures = sorted(map(str, getattr(found, "failures", ())))
    return sorted(json.loads(text), key=lambda index: str(index["index_uid"])), failures
