"""The state of one metastore call, and the interface of the handlers that serve it."""

from __future__ import annotations

import math
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Final, Generic, Protocol, TypeAlias, TypeVar

import msgspec
from google.protobuf.message import DecodeError, Message
from google.protobuf.unknown_fields import UnknownFieldSet

from proxy import errors
from proxy.config import NodeConfig
from proxy.routing import consistency
from proxy.routing.consistency import Route
from proxy.routing.freshness import Freshness, oldest
from proxy.rpcs import Metadata, Rpc
from proxy.server.byte_budget import Reservation
from proxy.telemetry.calls import CallRecord

# Quickwit's clients send no deadline, but cancel a call after this long.
QUICKWIT_TIMEOUT_SECONDS: Final = 10.0

ResponseMessages: TypeAlias = AsyncGenerator[bytes, None]
T = TypeVar("T")


class Origin(msgspec.Struct, frozen=True):
    """Describes the data of a response that this node serves itself.

    Attributes:
        freshness: How current the data is, or None if unknown.
        is_stale: Whether it exceeds the call's lag limit.
        is_cached: Whether it comes from a cache.
    """

    freshness: Freshness | None = None
    is_stale: bool = False
    is_cached: bool = False

    @classmethod
    def combine(cls, parts: Sequence[Origin]) -> Origin:
        """Describe a response that is made up of several parts by the worst of them."""
        return cls(
            freshness=oldest(part.freshness for part in parts),
            is_stale=any(part.is_stale for part in parts),
            is_cached=all(part.is_cached for part in parts),
        )


@dataclass(kw_only=True)
class ServerCall(CallRecord):
    """A call that this node is serving.

    Attributes:
        payload: The serialized request.
        peer: The caller's address, as reported by gRPC.
        deadline: The caller's deadline in monotonic seconds, or infinity.
        request: The request message, once `decode_request` has been called.
        contention_checks: For each limited resource that the call holds, a function that returns
            whether others are waiting for it. If so, a stalled stream is closed early.
        reservation: The call's part of the response budget, once it has a large message to send.
        has_waited_for_budget: Whether the read is being run again, now that there is room for it.
        is_shed: Whether the read must not wait for capacity, because of a lasting overload.
        queued_bytes: The size of the messages that the handler holds for later, which count toward
            the reservation too.
        is_source_responsive: Checks whether the cache, database or node that the call is waiting
            for responds at all. None until the call has selected one.
        initial_metadata: Sent before the first response message.
        trailing_metadata: Sent with the status.
    """

    method: Rpc
    payload: bytes
    peer: str
    deadline: float = math.inf
    request: Message | None = None
    contention_checks: list[Callable[[], bool]] = field(default_factory=list)
    reservation: Reservation | None = None
    has_waited_for_budget: bool = False
    is_shed: bool = False
    queued_bytes: int = 0
    is_source_responsive: Callable[[], Awaitable[bool]] | None = None
    initial_metadata: Metadata = ()
    trailing_metadata: Metadata = ()

    @property
    def time_remaining(self) -> float:
        """Seconds until the caller's deadline."""
        return self.deadline - time.monotonic()

    @property
    def is_forwarded(self) -> bool:
        """Whether the sender is another node, or a client that selects replicas itself."""
        return consistency.FORWARDED in dict(self.metadata)

    @property
    def is_from_node(self) -> bool:
        """Whether the sender is another of our nodes, whose connection carries many callers."""
        hops = dict(self.metadata).get(consistency.FORWARDED)
        return hops not in (None, consistency.CLIENT_HOP)

    @property
    def is_from_routing_client(self) -> bool:
        """Whether the sender is our client, in an application or in another node."""
        user_agent = str(dict(self.metadata).get("user-agent"))
        return self.is_forwarded or user_agent.startswith(consistency.USER_AGENT)

    @property
    def may_be_from_quickwit(self) -> bool:
        """Whether the sender, like Quickwit, sets no deadline or uses tonic. Ours does neither."""
        return self.deadline == math.inf or "tonic" in str(dict(self.metadata).get("user-agent"))

    def decode_request(self) -> Message:
        """Return the request message, decoding it on first use.

        Raises:
            InvalidArgument: The request is malformed.
        """
        if self.request is not None:
            return self.request
        descriptor = self.method.request_type.DESCRIPTOR
        try:
            request = self.method.request_type.FromString(self.payload)
        except DecodeError as error:
            raise errors.InvalidArgument(
                f"the request is not a {descriptor.full_name}: {error}"
            ) from error
        # protobuf silently treats a field with the wrong wire type as an unknown field.
        unknown_fields = UnknownFieldSet(request)
        for position in range(len(unknown_fields)):
            known_field = descriptor.fields_by_number.get(unknown_fields[position].field_number)
            if known_field is not None:
                raise errors.InvalidArgument(
                    f"the request is not a {descriptor.full_name}: "
                    f"field `{known_field.name}` has the wrong type"
                )
        self.request = request
        return request

    def release_request(self) -> None:
        """Drop all forms of the request, which can be large, once the call has finished."""
        self.payload = b""
        self.request = None
        self.is_source_responsive = None

    def reset_response(self) -> None:
        """Discard the origin of a response that did not fit in the budget, and was not sent."""
        self.served_by = ""
        self.route = ""
        self.queued_bytes = 0
        self.buffered_bytes = 0
        self.initial_metadata = ()
        self.trailing_metadata = ()

    def set_origin(self, config: NodeConfig, origin: Origin) -> None:
        """Report in the trailing metadata that this node served the call, and with what lag."""
        metadata = [(consistency.SERVED_BY, config.node_id), (consistency.ROLE, config.role.value)]
        if origin.freshness is not None:
            lag = origin.freshness.lag(time.monotonic())
            metadata.append((consistency.LAG, consistency.format_lag(lag)))
            metadata.append((consistency.LAG_SOURCE, origin.freshness.source.value))
        if origin.is_stale:
            self.route = Route.STALE.value
            metadata.append((consistency.ROUTE, self.route))
        if origin.is_cached:
            metadata.append((consistency.CACHE, "true"))
        self.trailing_metadata = metadata

    def set_failure(self, config: NodeConfig, error: errors.MetastoreError) -> None:
        """Report that this node failed the call, and its lag if that was the reason."""
        metadata = [(consistency.SERVED_BY, config.node_id), (consistency.ROLE, config.role.value)]
        if error.route == Route.STALE:
            metadata.append((consistency.ROUTE, error.route))
        if error.lag is not None:
            metadata.append((consistency.LAG, consistency.format_lag(error.lag)))
        self.trailing_metadata = metadata


class CallHandler(Protocol):
    """Serves metastore calls, for example from the cache, the database or another node."""

    def handle(self, call: ServerCall) -> ResponseMessages:
        """Yield the serialized response messages: exactly one, unless the RPC is streaming.

        Raises:
            MetastoreError: The call failed. If another node failed it, the error's cause is the
                `grpc.aio.AioRpcError` received from that node.
        """


@dataclass(slots=True)
class StartedResponse(Generic[T]):
    """A response from this node's own data, which no other candidate can take over anymore.

    Attributes:
        first: The first message, or None if there is none.
        rest: The remaining messages. The owner must close this generator, or iterate `messages`.
        error: Set if the response is an error that every candidate would return, such as
            `NotFound`. It depends on the age of the data like any other response.
    """

    first: T | None
    rest: AsyncGenerator[T, None]
    error: errors.MetastoreError | None
    origin: Origin

    async def messages(self) -> AsyncGenerator[T, None]:
        """Yield all messages, or raise `error`."""
        async with aclosing(self.rest):
            if self.error is not None:
                raise self.error
            if self.first is not None:
                yield self.first
                async for message in self.rest:
                    yield message
