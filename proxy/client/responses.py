"""Responses, and information about where they came from."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from dataclasses import dataclass, fields
from typing import Generic, Self, TypeVar

from proxy.rpcs import Metadata

T_co = TypeVar("T_co", covariant=True)


@dataclass
class ResponseInfo:
    """Which node served a call, and how fresh its data was.

    Attributes:
        served_by: The node's ID. Quickwit's nodes do not report one, so their address is used.
        role: The role that the node reported, or else `primary` or `replica`.
        route: Why the node was selected: `replica`, `primary`, `fallback` or `stale`.
        lag: The age of the data in seconds, or None if unknown. If `rpc.list_splits` streams more
            than `stream_buffer_size` bytes, it is known only after the last item.
        is_lag_estimate: Whether the true lag may be higher, because there is no heartbeat.
        backend: The address that the client called.
        initial_metadata: The gRPC response headers.
        trailing_metadata: The gRPC response trailers.
    """

    served_by: str
    role: str
    route: str
    lag: float | None
    is_lag_estimate: bool
    backend: str
    initial_metadata: Metadata
    trailing_metadata: Metadata


@dataclass
class Response(ResponseInfo, Generic[T_co]):
    """The result of a unary RPC: the response `message` plus the fields of `ResponseInfo`."""

    message: T_co

    @property
    def info(self) -> ResponseInfo:
        """The `ResponseInfo` alone, which does not keep the message in memory."""
        values = {field.name: getattr(self, field.name) for field in fields(ResponseInfo)}
        return ResponseInfo(**values)


class ResponseStream(Generic[T_co]):
    """An async iterator over a streamed response.

    The call starts when the first item is requested. All items come from one snapshot on one node.
    Closing or discarding the stream cancels the call, and deletes any temporary file. It can be
    iterated only once, and by one task at a time.

    Attributes:
        info: The origin of the response, or None before the first read. Its `lag` and trailers are
            final only after the last item.
    """

    def __init__(self, items: AsyncGenerator[tuple[T_co | None, ResponseInfo], None]) -> None:
        # The generator yields (item, info) pairs, and ends with (None, final info).
        self.info: ResponseInfo | None = None
        self._items = items

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T_co:
        item, self.info = await anext(self._items)
        if item is None:
            await self._items.aclose()
            raise StopAsyncIteration
        return item

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Cancel the call if it is still running. Idempotent."""
        await self._items.aclose()
