"""A black-box test driver that calls a metastore over gRPC and inspects its database with SQL.

It imports only the protobuf messages from `proxy`, so it works with any implementation.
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
    # Reconnect quickly after a node restarts.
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
# Errors after which the caller cannot tell whether a write was committed.
UNCERTAIN = {"Connection", "Db", "Internal", "Io", "Timeout", "Unavailable"}


class CallError(Exception):
    """A failed call, decoded from `qw-error-bin` as in Quickwit's client.

    `variant` is empty for errors that gRPC itself generated, which lack that metadata.
    """

    def __init__(self, error: grpc.aio.AioRpcError) -> None:
        metadata = dict(error.trailing_metadata() or ())
        self.code = error.code()
        self.text = error.details() or ""
        raw = metadata.get("qw-error-bin", b"")
        assert isinstance(raw, bytes)
        self.raw = raw
        self.variant = ""
        self.content: Any = None
        if self.raw:
            value = json.loads(self.raw)
            if isinstance(value, dict):
                (self.variant,) = value
                self.content = value[self.variant]
            else:
                self.variant = value
        super().__init__(f"{self.code.name} {self.text!r} {self.raw.decode()}")

    @property
    def entity(self) -> Any:
        """The error's entity in wire format, with split IDs sorted."""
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
    """Return the entity of a set of splits, sorted and deduplicated for comparison."""
    return {"splits": {"split_ids": sorted(set(split_ids))}}


def _reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> Document:
    document = dict(pairs)
    assert len(document) == len(pairs), "Quickwit rejects duplicate keys"
    return document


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
# Including ctid and xmin reveals updates that leave a row's content unchanged.
_SNAPSHOT_SQL = " UNION ALL ".join(
    f"SELECT '{table}', string_agg(concat_ws(' ', t.ctid, t.xmin, t), E'\\n' ORDER BY t.ctid)"
    f" FROM {table} AS t {'WHERE key = $1' if table == 'kv' else ''}"
    for table in _TABLES
)


class MetastoreDriver:
    """A gRPC channel to one node, paired with a connection to its database."""

    def __init__(self, channel: grpc.aio.Channel, sql: asyncpg.Connection[Any]) -> None:
        self.channel = channel
        self.sql = sql

    async def call(self, rpc: str, request: Message | None = None, /, **fields: Any) -> Any:
        """Make a unary call with a request message or its fields. Failures raise `CallError`."""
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
        """Send a serialized request to any RPC and discard the response."""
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
        """Call ListSplits and yield the splits in each message."""
        call = self.channel.unary_stream(
            f"/{SERVICE}/ListSplits",
            request_serializer=pb.ListSplitsRequest.SerializeToString,
            response_deserializer=pb.ListSplitsResponse.FromString,
        )(pb.ListSplitsRequest(query_json=query), timeout=60)
        try:
            async for message in call:
                yield json.loads(
                    message.splits_serialized_json, object_pairs_hook=_reject_duplicate_keys
                )
        except grpc.aio.AioRpcError as error:
            raise CallError(error) from error
        finally:
            call.cancel()

    # Database assertions

    async def snapshot(self) -> dict[str, str]:
        """Return the content and row versions of every table as text."""
        return dict(await self.sql.fetch(_SNAPSHOT_SQL, "cluster_identity"))

    @asynccontextmanager
    async def assert_no_writes(self) -> AsyncIterator[None]:
        """Assert that the block writes no rows, not even with identical content."""
        before = await self.snapshot()
        yield
        assert await self.snapshot() == before

    @asynccontextmanager
    async def assert_rejected(
        self,
        variant: str | None,
        entity: Document | None = None,
        message: str = "",
        *,
        writes: bool = False,
    ) -> AsyncIterator[None]:
        """Assert that the block raises a matching `CallError`.

        Args:
            variant: The expected variant, or None for any that guarantees nothing was written.
            entity: The expected entity, if it should be checked.
            message: A substring of the status message.
            writes: Whether the failed call is allowed to modify the database.
        """
        before = await self.snapshot()
        with pytest.raises(CallError) as caught:
            yield
        error = caught.value
        if variant is None:
            assert error.variant not in UNCERTAIN, error
        else:
            assert error.variant == variant, error
        assert error.code == CODES[error.variant], error
        if entity is not None:
            assert error.entity == entity
        assert message in error.text, error
        if not writes:
            assert await self.snapshot() == before

    async def wait_for_locks(self, count: int = 1) -> None:
        """Wait until exactly `count` statements are blocked on locks."""
        query = (
            "SELECT count(*) FROM pg_stat_activity"
            " WHERE datname = current_database() AND wait_event_type = 'Lock'"
        )
        async with asyncio.timeout(10):
            while count != await self.sql.fetchval(query):  # noqa: ASYNC110 - no event to await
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

    async def metadata(self, **key: Any) -> Document:
        """Return an index's metadata, by `index_id` or `index_uid`."""
        response = await self.call("IndexMetadata", **(key or {"index_id": "web-logs"}))
        document: Document = json.loads(response.index_metadata_serialized_json)
        return document

    async def insert_index(
        self, metadata: Document | str, uid: str = OLD_LOGS_UID, *, created: int = 42
    ) -> common_pb2.IndexUid:
        """Insert an index row directly, for example in an older format."""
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
        """Publish splits, optionally with a checkpoint delta."""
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
        await self.publish(
            uid, *(split if isinstance(split, str) else split["split_id"] for split in items)
        )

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
        """Return the matching splits in response order."""
        return [
            split async for batch in self.stream(compact(split_query(**filters))) for split in batch
        ]

    async def split_ids(self, **filters: Any) -> list[str]:
        """Return the IDs of the matching splits in response order."""
        return [split["split_id"] for split in await self.list_splits(**filters)]

    async def now(self) -> datetime:
        """Return the database's current time as naive UTC, like its timestamp columns."""
        now = await self.sql.fetchval("SELECT clock_timestamp() AT TIME ZONE 'UTC'")
        assert isinstance(now, datetime)
        return now

    # Shards

    async def insert_shard(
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
        """Return the position and state of every shard, by shard ID."""
        rows = await self.sql.fetch(
            "SELECT shard_id, publish_position_inclusive, shard_state::text FROM shards ORDER BY 1"
        )
        return {shard_id: (position, state) for shard_id, position, state in rows}

    # Rows of any table

    async def states(self, table: str = "splits") -> dict[str, str]:
        """Return the state of every split in the database."""
        rows = await self.sql.fetch(f"SELECT split_id, split_state FROM {table}")
        return {row["split_id"]: row["split_state"] for row in rows}

    async def row(self, table: str, **key: str) -> Document:
        """Return the only row of a table, optionally filtered by one column."""
        where = "".join(f" WHERE {column} = $1" for column in key)
        (row,) = await self.sql.fetch(f"SELECT * FROM {table}{where}", *key.values())
        return dict(row)


def decompress_index_metadata(blob: bytes) -> list[Document]:
    """Decompress a list of index metadata and sort it by UID."""
    text = zstandard.ZstdDecompressor().decompressobj().decompress(blob)
    documents: list[Document] = json.loads(text)
    return sorted(documents, key=lambda document: str(document["index_uid"]))


_EMPTY_TABLES = """
DO $$
DECLARE
    tables regclass[] := ARRAY(
        SELECT format('%I.%I', schemaname, tablename)::regclass
        FROM pg_tables WHERE schemaname = 'public' AND tablename <> '_sqlx_migrations'
        -- Empty `indexes` last, because one foreign key to it does not cascade.
        ORDER BY tablename = 'indexes'
    );
    relation regclass;
BEGIN
    FOREACH relation IN ARRAY tables LOOP
        -- DELETE is much faster than TRUNCATE, except on large tables.
        IF pg_total_relation_size(relation) > 4000000 THEN
            EXECUTE format('TRUNCATE %s CASCADE', relation);
        ELSE
            EXECUTE format('DELETE FROM %s', relation);
        END IF;
    END LOOP;
    FOR relation IN SELECT format('%I.%I', schemaname, sequencename) FROM pg_sequences LOOP
        PERFORM setval(relation, 1, false);
    END LOOP;
END $$
"""


async def empty_tables(connection: asyncpg.Connection[Any]) -> None:
    """Empty all tables except the migration history, and reset the sequences."""
    await connection.execute(_EMPTY_TABLES)
