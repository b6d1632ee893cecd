"""What a call gives back: the response, and who served it."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from dataclasses import dataclass
from typing import Generic, Self, TypeVar

from proxy.telemetry.calls import Metadata

T_co = TypeVar("T_co", covariant=True)


@dataclass
class ResponseInfo:
    """Who served a call, and how fresh the data was.

    served_by   the node's ID, or its address when it does not say (Quickwit's own nodes)
    role        the node's own word, else `primary` or `replica`
    route       why that backend was chosen: `replica`, `primary`, `fallback` or `stale`
    lag         upper bound of the age of the data in seconds; None when unknown
    backend     the address that answered
    lsn         a WAL position (`X/Y`) at or after everything that the call wrote or saw; of
                writes, and of reads whose consistency level needs it
    """

    served_by: str
    role: str
    route: str
    lag: float | None
    backend: str
    lsn: str | None
    initial_metadata: Metadata
    trailing_metadata: Metadata


@dataclass
class Response(ResponseInfo, Generic[T_co]):
    """A response and who served it."""

    message: T_co

    @property
    def info(self) -> ResponseInfo:
        """Who served it, without the response."""
        return ResponseInfo(
            **{name: value for name, value in vars(self).items() if name != "message"}
        )


class ResponseStream(Generic[T_co]):
    """An async iterator over the messages of a streamed answer.

    The call begins when the first message is requested. All messages come from one node and
    one snapshot of its database: a stream that breaks after the first messages were handed over
    raises `Unavailable`, and the caller retries the whole call. `aclose`, leaving `async with` and
    dropping the stream all cancel the call. Not for use by two tasks at once.

    `served` is None before the first message; `lsn` and the trailing metadata are complete after
    the last one.
    """

    def __init__(self, messages: AsyncGenerator[tuple[T_co | None, ResponseInfo], None]) -> None:
        self.info: ResponseInfo | None = None
        self._messages = messages

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T_co:
        message, self.info = await anext(self._messages)
        if message is None:
            await self._messages.aclose()
            raise StopAsyncIteration
        return message

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Cancel the call if it is under way. Idempotent."""
        await self._messages.aclose()
