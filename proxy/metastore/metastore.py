"""The metastore on one database: a handler for each RPC, and the one translation of its errors."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import Any, Final, cast

import asyncpg
from google.protobuf.message import Message

from proxy import errors
from proxy.metastore import (
    delete_tasks,
    identity,
    indexes,
    parquet_splits,
    publish,
    shards,
    sources,
    splits,
    templates,
)
from proxy.metastore.index_reads import READS, DatabaseIndexRows
from proxy.metastore.list_splits import DEFAULT_MAX_MESSAGE_SIZE, list_splits, list_stale_splits
from proxy.postgres.errors import CONNECTION_LOST, DRIVER_ERRORS, translate
from proxy.postgres.pool import Database
from proxy.rpcs import RPCS, Rpc

# A handler takes the request type of its own RPC. It returns None for a response without fields.
Handler = Callable[[Database, Any], Awaitable[Message | None]]


def _find_handler(rpc: Rpc) -> Handler:
    """Return the function that is named after an RPC: `indexes.create_index` for `CreateIndex`.

    Metrics and sketches share their functions: `parquet_splits.stage_splits` serves both
    `StageMetricsSplits` and `StageSketchSplits`.
    """
    if rpc.name in READS:
        return lambda db, request: READS[rpc.name](DatabaseIndexRows(db), request)
    if rpc.name == "ListStaleSplits":
        return list_stale_splits
    modules = [delete_tasks, identity, indexes, publish, shards, sources, splits, templates]
    name = rpc.metric_name.replace("_metrics", "").replace("_sketch", "")
    if name != rpc.metric_name:
        modules = [parquet_splits]
    (handler,) = [getattr(module, name) for module in modules if hasattr(module, name)]
    return cast("Handler", handler)


# An RPC without a handler, or with two, fails at import.
_HANDLERS: Final = {rpc.name: _find_handler(rpc) for rpc in RPCS.values() if not rpc.is_streaming}

# RPCs that insert rows of an index: a broken foreign key says that the index does not exist.
_INSERTING: Final = frozenset(
    {"StageSplits", "CreateDeleteTask", "StageMetricsSplits", "StageSketchSplits"}
)

# These errors roll a transaction back, and seldom happen twice. A cached plan becomes invalid
# when a migration changes a table. The deletion of an index locks its splits in any order, so that
# others that change them can deadlock with it. A standby ends reads that hold up its replay.
_ROLLED_BACK: Final = (
    asyncpg.InvalidCachedStatementError,
    asyncpg.DeadlockDetectedError,
    asyncpg.SerializationError,
)


class Metastore:
    """All 43 RPCs on one `Database`. Raises `MetastoreError`s only.

    On a read-only database a write is `Forbidden` before any statement is sent; the session itself
    would refuse it as well.
    """

    def __init__(
        self, database: Database, *, max_message_size: int = DEFAULT_MAX_MESSAGE_SIZE
    ) -> None:
        self.database = database
        self._max_message_size = max_message_size

    async def unary(self, rpc: Rpc, request: Message) -> Message:
        """Serve one unary RPC."""
        if self.database.read_only and not rpc.is_read:
            raise errors.Forbidden(
                f"{rpc.name} is a write and this node serves a read-only replica: "
                "only a `metastore` node takes it"
            )
        may_repeat = True
        while True:
            try:
                return await _HANDLERS[rpc.name](self.database, request) or rpc.response_type()
            except DRIVER_ERRORS as error:
                if not may_repeat or not _is_repeatable(rpc, error):
                    raise _translate(rpc, request, error) from error
                may_repeat = False

    async def stream(self, rpc: Rpc, request: Any) -> AsyncGenerator[bytes, None]:
        """Yield the serialized messages of `ListSplits`. `aclose` releases the connection early."""
        may_repeat = True
        while True:
            answers = list_splits(self.database, request, max_message_size=self._max_message_size)
            try:
                async with aclosing(answers):
                    async for answer in answers:
                        may_repeat = False
                        yield answer
                return
            except DRIVER_ERRORS as error:
                if not may_repeat or not _is_repeatable(rpc, error):
                    raise _translate(rpc, request, error) from error
                may_repeat = False


def _is_repeatable(rpc: Rpc, error: Exception) -> bool:
    """Whether a call that failed can simply be made again.

    A connection that was lost may have committed a write.
    """
    return isinstance(error, _ROLLED_BACK) or (rpc.is_read and isinstance(error, CONNECTION_LOST))


def _translate(rpc: Rpc, request: Any, error: Exception) -> errors.MetastoreError:
    if rpc.name in _INSERTING:
        return translate(error, request.index_uid.index_id)
    translated = translate(error)
    if rpc.is_streaming and isinstance(translated, errors.Db):
        return errors.Internal("failed to fetch splits", translated.message)
    return translated
