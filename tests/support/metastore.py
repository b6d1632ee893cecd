"""A metastore as its callers see it: gRPC calls to an address, and SQL to look behind them.

Nothing here is code of `proxy` but the protobuf messages, so that any metastore can be called.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from contextlib import asynccontextmanager
from datetime import datetime
from typing import Any

import asyncpg
import grpc
import pytest
import zstandard
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from proxy.proto.quickwit import common_pb2
from proxy.proto.quickwit import metastore_pb2 as pb
from tests.support.documents import (
    OLD_LOGS_UID,
    ULID_TEXT,
    Document,
    compact,
    index_config,
    split_metadata,
    split_query,
    uid_message,
    uid_text,
)

SERVICE = "quickwit.metastore.MetastoreService"
METHODS = pb.DESCRIPTOR.services_by_name["MetastoreService"].methods_by_name
CHANNEL_OPTIONS = (
    ("grpc.max_receive_message_length", 20 * 1024 * 1024),
    ("grpc.max_send_message_length", -1),
    # A node that was restarted is called again as soon as it listens.
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 200),
)

# The gRPC code of each variant of Quickwit's `MetastoreError`.
CODES = {
    "AlreadyExists": grpc.StatusCode.ALREADY_EXISTS,
    "Connection": grpc.StatusCode.INTERNAL,
    "Db": grpc.StatusCode.INTERNAL,
    "FailedPrecondition": grpc.StatusCode.INVALID_ARGUMENT,
    "Forbidden": grpc.StatusCode.PERMISSION_DENIED,
    "Internal": grpc.StatusCode.INTERNAL,
    "InvalidArgument": grpc.StatusCode.INVALID_ARGUMENT,
    "InvalidPublishToken": grpc.StatusCode.INVALID_ARGUMENT,
    "Io": grpc.StatusCode.INTERNAL,
    "JsonDeserializeError": grpc.StatusCode.INTERNAL,
    "JsonSerializeError": grpc.StatusCode.INTERNAL,
    "NotFound": grpc.StatusCode.NOT_FOUND,
    "Timeout": grpc.StatusCode.DEADLINE_EXCEEDED,
    "TooManyRequests": grpc.StatusCode.RESOURCE_EXHAUSTED,
    "Unavailable": grpc.StatusCode.UNAVAILABLE,
}
# After these a caller cannot know whether a write has happened.
UNCERTAIN = {"Connection", "Db", "Internal", "Io", "Timeout", "Unavailable"}


class CallError(Exception):
    """The error of a call, decoded from `qw-error-bin` as Quickwit's clients do.

    `variant` is empty for an error without that metadata: one of the gRPC library.
    """

    def __init__(self, error: grpc.aio.AioRpcError) -> None:
        metadata = dict(error.trailing_metadata() or ())
        self.code = error.code()
        self.text = error.details() or ""
        self.raw = bytes(metadata.get("qw-error-bin", b""))
        self.variant = ""
        self.content: Any = None
        if self.raw:
            value = json.loads(self.raw)
            ((self.variant, self.content),) = (
                value.items() if isinstance(value, dict) else [(value, None)]
            )
        super().__init__(f"{self.code.name} {self.text!r} {self.raw.decode()}")

    @property
    def entity(self) -> Any:
        """What the error is about, as on the wire; the IDs of splits in ascending order."""
        if self.variant == "FailedPrecondition":
            entity = self.content["entity"]
        elif self.variant in ("AlreadyExists", "NotFound", "InvalidPublishToken"):
            entity = self.content
        else:
            return None
        return splits(*entity["splits"]["split_ids"]) if "splits" in entity else entity


def index(index_id: str = "web-logs") -> Document:
    """Return the entity of an index."""
    return {"index": {"index_id": index_id}}


def source(source_id: str, index_id: str = "web-logs") -> Document:
    """Return the entity of a source."""
    return {"source": {"index_id": index_id, "source_id": source_id}}


def checkpoint_delta(source_id: str, index_id: str = "web-logs") -> Document:
    """Return the entity of a checkpoint delta."""
    return {"checkpoint_delta": {"index_id": index_id, "source_id": source_id}}


def splits(*split_ids: str) -> Document:
    """Return the entity of splits, whose order and repetition have no meaning."""
    return {"splits": {"split_ids": sorted({*split_ids})}}


def _object(pairs: list[tuple[str, Any]]) -> Document:
    found = dict(pairs)
    assert len(found) == len(pairs), "a key twice is an error for clients"
    return found


_TABLES = [
    "indexes",
    "splits",
    "delete_tasks",
    "shards",
    "index_templates",
    "metrics_splits",
    "sketch_splits",
    "kv",
]
# Place and writer of each row version as well, so that rewriting a row with the same is seen.
_IMAGE = " UNION ALL ".join(
    f"SELECT '{table}', string_agg(concat_ws(' ', t.ctid, t.xmin, t), E'\\n' ORDER BY t.ctid)"
    f" FROM {table} AS t {'WHERE key = $1' if table == 'kv' else ''}"
    for table in _TABLES
)


class Metastore:
    """One node by gRPC, and its database by SQL."""

    def __init__(self, channel: grpc.aio.Channel, sql: asyncpg.Connection[Any]) -> None:
        self.channel = channel
        self.sql = sql

    async def call(self, rpc: str, request: Message | None = None, /, **fields: Any) -> Any:
        """Make a unary call, with a message or with the fields of one. `CallError` on an error."""
        method = METHODS[rpc]
        message = request or GetMessageClass(method.input_type)(**fields)
        try:
            return await self.channel.unary_unary(
                f"/{SERVICE}/{rpc}",
                request_serializer=type(message).SerializeToString,
                response_deserializer=GetMessageClass(method.output_type).FromString,
            )(message, timeout=30)
        except grpc.aio.AioRpcError as error:
            raise CallError(error) from error

    async def send(self, rpc: str, request: bytes) -> None:
        """Make any call with the bytes of a request, and read the answer to its end."""
        path = f"/{SERVICE}/{rpc}"
        try:
            if METHODS[rpc].server_streaming:
                async for _ in self.channel.unary_stream(path, bytes, bytes)(request, timeout=60):
                    pass
            else:
                await self.channel.unary_unary(path, bytes, bytes)(request, timeout=60)
        except grpc.aio.AioRpcError as error:
            raise CallError(error) from error

    async def stream(self, query: str) -> AsyncGenerator[list[Document], None]:
        """Call ListSplits; yield the splits of each message."""
        call = self.channel.unary_stream(
            f"/{SERVICE}/ListSplits",
            request_serializer=pb.ListSplitsRequest.SerializeToString,
            response_deserializer=pb.ListSplitsResponse.FromString,
        )(pb.ListSplitsRequest(query_json=query), timeout=60)
        try:
            async for message in call:
                yield json.loads(message.splits_serialized_json, object_pairs_hook=_object)
        except grpc.aio.AioRpcError as error:
            raise CallError(error) from error
        finally:
            call.cancel()

    # What calls do to the database

    async def image(self) -> dict[str, str]:
        """Return all rows of all tables as text, with the version of each."""
        return {row[0]: row[1] for row in await self.sql.fetch(_IMAGE, "cluster_identity")}

    @asynccontextmanager
    async def writes_nothing(self) -> AsyncIterator[None]:
        """Check that the calls within write no row, not even with the same content."""
        before = await self.image()
        yield
        assert await self.image() == before

    @asynccontextmanager
    async def refuses(
        self,
        variant: str | None,
        entity: Document | None = None,
        message: str = "",
        *,
        writes: bool = False,
    ) -> AsyncIterator[None]:
        """Check that the call within fails as it should, and unless `writes` changes no table.

        Without a variant any will do that tells the caller that nothing was written. `message` is a
        part of the status message, which holds all that the error says.
        """
        before = await self.image()
        with pytest.raises(CallError) as caught:
            yield
        error = caught.value
        assert error.variant == variant or not (variant or error.variant in UNCERTAIN), error
        assert error.code == CODES[error.variant], error
        if entity is not None:
            assert error.entity == entity
        assert message in error.text, error
        assert writes or await self.image() == before

    async def wait_for_locks(self, count: int = 1) -> None:
        """Wait until so many statements wait for a lock."""
        query = (
            "SELECT count(*) FROM pg_stat_activity"
            " WHERE datname = current_database() AND wait_event_type = 'Lock'"
        )
        async with asyncio.timeout(10):
            while count != await self.sql.fetchval(query):  # noqa: ASYNC110 - of another process
                await asyncio.sleep(0.01)

    # Indexes

    async def create_index(
        self, index_id: str = "web-logs", *sources: Document, **changes: Any
    ) -> common_pb2.IndexUid:
        """Create an index with sources."""
        response = await self.call(
            "CreateIndex",
            index_config_json=compact(index_config(index_id, **changes)),
            source_configs_json=[compact(config) for config in sources],
        )
        uid: common_pb2.IndexUid = response.index_uid
        return uid

    async def metadata(self, **name: Any) -> Document:
        """Return an index's metadata, by `index_id` or `index_uid`."""
        response = await self.call("IndexMetadata", **(name or {"index_id": "web-logs"}))
        document: Document = json.loads(response.index_metadata_serialized_json)
        return document

    async def put_index(
        self, metadata: Document | str, uid: str = OLD_LOGS_UID, *, created: int = 42
    ) -> common_pb2.IndexUid:
        """Insert the row of an index as another version may have left it."""
        await self.sql.execute(
            "INSERT INTO indexes (index_uid, index_id, index_metadata_json, create_timestamp)"
            " VALUES ($1, $2, $3, to_timestamp($4::bigint) + interval '0.9 s')",
            uid,
            uid.partition(":")[0],
            metadata if isinstance(metadata, str) else compact(metadata),
            created,
        )
        return uid_message(uid)

    async def checkpoint(self) -> Document:
        """Return the checkpoint of the index `web-logs`."""
        checkpoint: Document = (await self.metadata())["checkpoint"]
        return checkpoint

    # Splits

    async def stage(self, uid: common_pb2.IndexUid, *items: str | Document) -> None:
        """Stage splits given by ID or by document."""
        documents = [split_metadata(item) if isinstance(item, str) else item for item in items]
        await self.stage_text(uid, compact(documents))

    async def stage_text(self, uid: common_pb2.IndexUid, text: str) -> None:
        """Stage a list of splits given as JSON."""
        await self.call("StageSplits", index_uid=uid, split_metadata_list_serialized_json=text)

    async def publish(
        self,
        uid: common_pb2.IndexUid,
        *staged: str,
        replaced: Iterable[str] = (),
        checkpoint: str | None = None,
        token: str | None = None,
    ) -> None:
        """Publish splits, with a checkpoint delta where one is given."""
        await self.call(
            "PublishSplits",
            index_uid=uid,
            staged_split_ids=staged,
            replaced_split_ids=replaced,
            index_checkpoint_delta_json_opt=checkpoint,
            publish_token_opt=token,
        )

    async def stage_and_publish(self, uid: common_pb2.IndexUid, *items: str | Document) -> None:
        """Stage and publish splits given by ID or by document."""
        await self.stage(uid, *items)
        await self.publish(uid, *(x if isinstance(x, str) else x["split_id"] for x in items))

    async def mark(self, uid: common_pb2.IndexUid, *split_ids: str) -> None:
        """Mark splits for deletion."""
        await self.call("MarkSplitsForDeletion", index_uid=uid, split_ids=split_ids)

    async def delete(self, uid: common_pb2.IndexUid, *split_ids: str) -> None:
        """Delete splits."""
        await self.call("DeleteSplits", index_uid=uid, split_ids=split_ids)

    async def set_opstamp(self, uid: common_pb2.IndexUid, opstamp: int, *split_ids: str) -> None:
        """Set the delete opstamp of splits."""
        await self.call(
            "UpdateSplitsDeleteOpstamp", index_uid=uid, split_ids=split_ids, delete_opstamp=opstamp
        )

    async def list_splits(self, **filters: Any) -> list[Document]:
        """Return the splits that a query finds, in the order of the answer."""
        return [
            item async for items in self.stream(compact(split_query(**filters))) for item in items
        ]

    async def split_ids(self, **filters: Any) -> list[str]:
        """Return the IDs that a query finds, in the order of the answer."""
        return [item["split_id"] for item in await self.list_splits(**filters)]

    async def now(self) -> datetime:
        """Return the time of the database, in UTC without a zone, as its columns have it."""
        now = await self.sql.fetchval("SELECT clock_timestamp() AT TIME ZONE 'UTC'")
        assert isinstance(now, datetime)
        return now

    # Shards

    async def put_shard(
        self,
        uid: common_pb2.IndexUid,
        shard_id: str,
        position: str = "",
        *,
        source_id: str = "source",
        token: str | None = ULID_TEXT,
        state: str = "open",
        age: float = 0.0,
    ) -> None:
        """Insert a shard's row, last updated `age` seconds ago."""
        await self.sql.execute(
            """
            INSERT INTO shards (index_uid, source_id, shard_id, leader_id, shard_state,
                publish_position_inclusive, publish_token, doc_mapping_uid, update_timestamp)
            VALUES ($1, $2, $3, 'ingester-1', $4::text::shard_state, $5, $6, $7,
                clock_timestamp() AT TIME ZONE 'UTC' - $8::float8 * interval '1 second')
            """,
            uid_text(uid),
            source_id,
            shard_id,
            state,
            position,
            token,
            ULID_TEXT,
            age,
        )

    async def shards(self) -> dict[str, tuple[str, str]]:
        """Return position and state of every shard in the database."""
        rows = await self.sql.fetch(
            "SELECT shard_id, publish_position_inclusive, shard_state::text FROM shards ORDER BY 1"
        )
        return {row[0]: (row[1], row[2]) for row in rows}

    # Rows of any table

    async def states(self, table: str = "splits") -> dict[str, str]:
        """Return the state of every split in the database."""
        rows = await self.sql.fetch(f"SELECT split_id, split_state FROM {table}")
        return {row[0]: row[1] for row in rows}

    async def row(self, table: str, **key: str) -> Document:
        """Return all columns of the one row with a value in a column, or of the only row."""
        where = "".join(f" WHERE {column} = $1" for column in key)
        (row,) = await self.sql.fetch(f"SELECT * FROM {table}{where}", *key.values())
        return dict(row)


def unpack(blob: bytes) -> list[Document]:
    """Return the index metadata in a compressed answer, by UID."""
    text = zstandard.ZstdDecompressor().decompressobj().decompress(blob)
    documents: list[Document] = json.loads(text)
    return sorted(documents, key=lambda document: str(document["index_uid"]))


_EMPTY_TABLES = """
DO $$
DECLARE
    tables regclass[] := ARRAY(
        SELECT format('%I.%I', schemaname, tablename)::regclass
        FROM pg_tables WHERE schemaname = 'public' AND tablename <> '_sqlx_migrations'
        -- Other tables refer to the indexes, and one of them does not cascade.
        ORDER BY tablename = 'indexes'
    );
    named regclass;
BEGIN
    FOREACH named IN ARRAY tables LOOP
        -- Deleting a few rows is many times faster than making new files; many rows it is not.
        IF pg_total_relation_size(named) > 4000000 THEN
            EXECUTE format('TRUNCATE %s CASCADE', named);
        ELSE
            EXECUTE format('DELETE FROM %s', named);
        END IF;
    END LOOP;
    FOR named IN SELECT format('%I.%I', schemaname, sequencename) FROM pg_sequences LOOP
        PERFORM setval(named, 1, false);
    END LOOP;
END $$
"""


async def empty_tables(connection: asyncpg.Connection[Any]) -> None:
    """Empty all tables but the record of migrations, and restart the sequences."""
    await connection.execute(_EMPTY_TABLES)
