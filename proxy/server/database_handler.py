"""Serves calls from the node's own database."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass

from google.protobuf.message import DecodeError, Message
from google.protobuf.unknown_fields import UnknownFieldSet

from proxy import errors
from proxy.config import NodeConfig
from proxy.metastore import Metastore
from proxy.replication.monitor import DatabaseMonitor
from proxy.routing import consistency
from proxy.routing.consistency import Consistency, RequestHeaders
from proxy.routing.readiness import Readiness
from proxy.rpcs import Rpc
from proxy.server.call import ServerCall


@dataclass(frozen=True)
class DatabaseHandler:
    """A `Handler` on the node's metastore.

    A read that the database cannot serve as its caller asks (age, position) is `Unavailable`: it
    certainly did nothing, and another node may serve it. Every answer says who served it and how
    old its data may be.
    """

    config: NodeConfig
    metastore: Metastore
    monitor: DatabaseMonitor
    readiness: Callable[[], Readiness]

    async def answer(
        self, rpc: Rpc, request: bytes, call: ServerCall
    ) -> AsyncGenerator[bytes, None]:
        """Yield the messages of the answer."""
        message, readiness = decode_request(rpc, request), self.readiness()
        freshness = self.monitor.freshness
        call.route = "stale" if readiness.why_stale else ""
        try:
            if self.monitor.report.schema_problem:
                reasons = "; ".join(readiness.problems.values())
                raise errors.Unavailable(f"node {self.config.node_id} is not ready: {reasons}")
            headers = consistency.read_headers(rpc, call.metadata)
            if headers is not consistency.NO_HEADERS and rpc.is_read:
                await self._check_headers(headers, call)
            if rpc.is_streaming:
                async with aclosing(self.metastore.stream(rpc, message)) as answers:
                    async for answer in answers:
                        yield answer
            else:
                yield (await self.metastore.unary(rpc, message)).SerializeToString()
        finally:
            call.describe(self.config, freshness)
        if headers.want_lsn:
            # Without an answer the caller gets no position, and must not rely on a replica.
            with suppress(errors.MetastoreError):
                if (lsn := (await self.monitor.read_position()).lsn) is not None:
                    position = consistency.LSN, consistency.format_lsn(lsn)
                    call.describe(self.config, freshness, position)

    async def _check_headers(self, headers: RequestHeaders, call: ServerCall) -> None:
        """Return once the database can serve a read as its caller asks."""
        node, lag, bound = f"node {self.config.node_id}", self.monitor.lag, headers.max_lag
        if self.config.role.is_read_only and headers.consistency is Consistency.PRIMARY:
            raise errors.Unavailable(
                f"{node} serves a replica and `{consistency.CONSISTENCY}` asks for the primary: "
                "only a `metastore` node takes the call"
            )
        # A node that forwarded the call has judged the database, and knows more of the primary.
        if bound is not None and (lag is None or lag > bound) and not call.is_forwarded:
            age = "of unknown age" if lag is None else f"up to {lag:.3f} s old"
            raise errors.Unavailable(
                f"the data of {node} is {age} and `{consistency.MAX_LAG}` allows {bound:g} s: "
                "try another node"
            )
        lsn, wait = headers.min_lsn, self.config.proxy.min_lsn_wait
        try:
            if lsn is None or await self.monitor.wait_for_position(lsn, wait):
                return
        except errors.MetastoreError as error:
            raise errors.Unavailable(f"{node} cannot tell its position: {error}") from error
        raise errors.Unavailable(
            f"the data of {node} has not reached `{consistency.MIN_LSN}` "
            f"{consistency.format_lsn(lsn)} within {wait:g} s: try another node"
        )


def decode_request(rpc: Rpc, request: bytes) -> Message:
    """Return the message of a request. `InvalidArgument` when it is malformed."""
    descriptor = rpc.request_type.DESCRIPTOR
    try:
        message = rpc.request_type.FromString(request)
    except DecodeError as error:
        raise errors.InvalidArgument(
            f"the request is not a {descriptor.full_name}: {error}"
        ) from error
    # The library takes a field of the wrong type for an unknown one and goes on without it.
    unknown = UnknownFieldSet(message)
    for number in {unknown[position].field_number for position in range(len(unknown))}:
        if number in descriptor.fields_by_number:
            name = descriptor.fields_by_number[number].name
            raise errors.InvalidArgument(
                f"the request is not a {descriptor.full_name}: field `{name}` has another type"
            )
    return message
