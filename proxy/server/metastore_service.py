"""The metastore's gRPC service: what all 43 RPCs have in common, once.

A call is counted, admitted, given to the node's `Handler` as bytes, and observed until its end.
A handler's errors become a gRPC status with Quickwit's `qw-error-bin` in `_abort`.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from contextlib import aclosing
from functools import partial
from typing import Any, Final, NoReturn

import grpc

from proxy import errors
from proxy.config import NodeConfig
from proxy.errors import Code
from proxy.postgres.pool import Database
from proxy.routing import consistency
from proxy.rpcs import RPCS, SERVICE, Rpc
from proxy.server.admission import LoadShedder
from proxy.server.call import CALLER_TIMEOUT, Handler, ServerCall
from proxy.server.cluster_info import ClusterInfo
from proxy.server.request_text import describe_request
from proxy.telemetry import traces
from proxy.telemetry.calls import REQUEST_ID, Metadata, current_call
from proxy.telemetry.metrics import Metrics

log = logging.getLogger(__name__)

Context = grpc.aio.ServicerContext[bytes, bytes]

# A caller's clock is ahead of ours by the time that the call was on its way; seconds.
_DEADLINE_SLACK: Final = 0.1

STATUS: Final = {Code(code.value[0]): code for code in grpc.StatusCode}


class MetastoreService:
    """Serves `quickwit.metastore.MetastoreService` from a handler.

    `calls_begun` counts all calls; a drain waits until it stands still.
    """

    def __init__(
        self,
        config: NodeConfig,
        handler: Handler,
        metrics: Metrics,
        cluster_info: ClusterInfo,
        database: Database | None = None,
    ) -> None:
        self.calls_begun = 0
        self.load_shedder = LoadShedder(metrics, database)
        self._handler = handler
        self._metrics = metrics
        self._cluster_info = cluster_info
        self._limit = config.grpc.max_message_size
        self._slow_after = config.proxy.slow_query_threshold or math.inf
        self._stalled_after = config.proxy.stalled_stream_timeout

    def generic_handler(self) -> grpc.GenericRpcHandler:
        """Return the service's handlers for a gRPC server."""
        unary, stream = grpc.unary_unary_rpc_method_handler, grpc.unary_stream_rpc_method_handler
        methods: dict[str, grpc.RpcMethodHandler[bytes, bytes]] = {
            name: (stream if rpc.is_streaming else unary)(partial(self._serve, rpc))
            for name, rpc in RPCS.items()
        }
        return grpc.method_handlers_generic_handler(SERVICE, methods)

    async def _serve(self, rpc: Rpc, request: bytes, context: Context) -> bytes | None:
        time_left: float | None = context.time_remaining()
        call = ServerCall(
            rpc.name,
            tuple(context.invocation_metadata() or ()),
            deadline=math.inf if time_left is None else time.monotonic() + time_left,
        )
        self.calls_begun += 1
        try:
            return await self._observe(rpc, request, context, call)
        except errors.MetastoreError as error:
            # Lasts until the caller has taken all before it. What the call held is free by now.
            await self._abort(rpc, context, call, error)

    async def _observe(
        self, rpc: Rpc, request: bytes, context: Context, call: ServerCall
    ) -> bytes | None:
        """Answer a call unless there are too many, and record what it took."""
        started = time.monotonic()
        group = self.load_shedder.admit(rpc)
        self._metrics.request_started(rpc)
        token = current_call.set(call)
        span = traces.start_server_span(call)
        code = Code.CANCELLED
        try:
            if len(request) > self._limit:
                raise errors.InvalidArgument(
                    f"the request has {len(request)} bytes, more than `grpc.max_message_size` "
                    f"({self._limit}) allows"
                )
            answered = await self._answer(rpc, request, context, call)
            code = Code.OK
        except errors.MetastoreError as error:
            code = error.code
            raise
        # The boundary to the caller: a defect is logged with its trace, and answered without it.
        except Exception as error:
            code = Code.INTERNAL
            log.exception("unexpected error while serving a call", extra={"rpc": rpc.name})
            raise errors.Internal("unexpected error", type(error).__name__) from None
        finally:
            seconds = time.monotonic() - started
            code = _blame(code, call, seconds)
            self.load_shedder.release(group)
            self._metrics.request_finished(rpc, code, seconds)
            if call.pool_wait:
                self._metrics.record_pool_wait(call.pool_wait)
            if call.database_time:
                self._metrics.record_database_time(rpc, call.database_time)
            if code is Code.OK and call.route == "stale" and not call.served_by:
                # What other nodes answer is counted with the attempts of the client.
                self._metrics.stale_response(rpc)
            if seconds > self._slow_after:
                log.warning("slow call", extra=_facts(call, code, seconds, rpc, request))
            elif log.isEnabledFor(logging.DEBUG):
                log.debug("call", extra=_facts(call, code, seconds, rpc, request))
            traces.end_span(span, code, call)
            current_call.reset(token)
        return answered

    async def _answer(
        self, rpc: Rpc, request: bytes, context: Context, call: ServerCall
    ) -> bytes | None:
        """Send the messages of a stream, or return the one message of a unary call."""
        answer = None
        # `aclosing`, because the end of a cancelled call must release its database connection now.
        async with aclosing(self._handler.answer(rpc, request, call)) as messages:
            async for message in messages:
                if call.messages == 0 and call.initial_metadata:
                    await context.send_initial_metadata(call.initial_metadata)
                if rpc.is_streaming:
                    await self._send(context, call, message)
                else:
                    answer, call.sent_bytes = message, len(message)
        if answer is not None and len(answer) > self._limit:
            raise errors.Internal(
                f"the answer of {rpc.name} has {len(answer)} bytes, more than "
                f"`grpc.max_message_size` ({self._limit}) allows",
                "ask for less, or raise the limit on this node and its clients",
            )
        context.set_trailing_metadata(call.trailing_metadata)
        return answer

    async def _send(self, context: Context, call: ServerCall, message: bytes) -> None:
        """Send one message. `Timeout` when the caller does not take it."""
        started = time.monotonic()
        try:
            async with asyncio.timeout(self._stalled_after):
                await context.write(message)
        except TimeoutError:
            raise errors.Timeout(
                f"the caller took no message of the answer for {self._stalled_after:g} s "
                "(`proxy.stalled_stream_timeout`)"
            ) from None
        call.send_time += time.monotonic() - started
        call.messages += 1
        call.sent_bytes += len(message)

    async def _abort(
        self, rpc: Rpc, context: Context, call: ServerCall, error: errors.MetastoreError
    ) -> NoReturn:
        """End a call with an error: another node's as that node sent it, else our own."""
        cause = error.__cause__
        if isinstance(cause, grpc.aio.AioRpcError):
            sent = tuple(cause.trailing_metadata() or ())
            if any(key == errors.ERROR_METADATA_KEY for key, _ in sent):
                # Byte for byte, so that errors that this version does not know arrive whole.
                facts: dict[str, str] = {}
                if error.served_by:
                    facts = {consistency.SERVED_BY: error.served_by, consistency.ROUTE: error.route}
                if error.lag is not None:
                    facts[consistency.LAG] = consistency.format_lag(error.lag)
                others = (item for item in relayed_metadata(sent) if item[0] not in facts)
                relayed = (*others, *facts.items())
                await context.abort(cause.code(), cause.details() or "", relayed)
        error, metadata = self._with_primary(rpc, call, error)
        await context.abort(
            STATUS[error.code],
            errors.status_message(error),
            (
                *call.trailing_metadata,
                *metadata,
                (errors.ERROR_METADATA_KEY, error.to_json()),
                (REQUEST_ID, call.request_id),
            ),
        )

    def _with_primary(
        self, rpc: Rpc, call: ServerCall, error: errors.MetastoreError
    ) -> tuple[errors.MetastoreError, Metadata]:
        """Name the primary in the error of a call that only a primary can serve, or say why not."""
        if not isinstance(error, errors.Forbidden | errors.Unavailable):
            return error, ()
        if rpc.is_stale_tolerant and (consistency.CONSISTENCY, "primary") not in call.metadata:
            return error, ()
        where, address = self._cluster_info.refer_to_primary()
        if not where:
            return error, ()
        named = type(error)(f"{error.message}; {where}")
        return named, () if address is None else ((consistency.PRIMARY, address),)


def relayed_metadata(metadata: Metadata) -> Metadata:
    """Return the metadata of another node without what belongs to its connection."""
    return tuple(
        (key, value)
        for key, value in metadata
        if key == "grpc-status-details-bin"
        or (
            not key.startswith(("grpc-", ":"))
            and key not in ("content-type", "te", "user-agent", "connection", "host")
        )
    )


def _blame(code: Code, call: ServerCall, seconds: float) -> Code:
    """Return the code that a call counts as. One that its caller waited for in vain has failed."""
    waited = max(seconds - call.send_time - CALLER_TIMEOUT, -call.time_left)
    is_late = code is Code.CANCELLED and waited > -_DEADLINE_SLACK
    return Code.DEADLINE_EXCEEDED if is_late else code


def _facts(
    call: ServerCall, code: Code, seconds: float, rpc: Rpc, request: bytes
) -> dict[str, Any]:
    """Return the fields of a call's log line, without those that are zero or unknown."""
    facts = {
        "rpc": call.rpc,
        "seconds": round(seconds, 4),
        "code": code.name,
        "filter": describe_request(rpc, request),
        "served_by": call.served_by,
        "route": call.route,
        "attempts": call.attempts,
        "pool_wait_seconds": round(call.pool_wait, 4),
        "database_seconds": round(call.database_time, 4),
        "send_seconds": round(call.send_time, 4),
        "rows": call.rows,
        "messages": call.messages,
        "bytes": call.sent_bytes,
    }
    return {key: value for key, value in facts.items() if value}
