"""One try of a call on one backend."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Iterable
from typing import Any, Final

import grpc

from proxy import errors
from proxy.client.call import Call
from proxy.client.endpoint import Endpoint
from proxy.client.failures import AttemptError, read_failure
from proxy.client.responses import ResponseInfo
from proxy.errors import Code
from proxy.routing import consistency
from proxy.routing.backends import Backend, BackendRole
from proxy.routing.requirements import may_use_replica
from proxy.routing.retries import Failure
from proxy.routing.selection import Route
from proxy.telemetry.calls import ClientObserver, Metadata
from proxy.telemetry.traces import end_span, inject, start_client_span

_ROUTES: Final = frozenset(Route)
# What the client adds to a call's metadata itself.
_SET_HERE: Final = frozenset(
    {consistency.MAX_LAG, consistency.MIN_LSN, consistency.CONSISTENCY, consistency.WANT_LSN}
)


class Attempt:
    """One try of a call on one backend.

    has_begun    the caller sees the answer from here on: no other attempt may take its place
    is_complete  the whole answer arrived
    served       who answers; complete once the answer is
    """

    info: ResponseInfo

    def __init__(
        self, call: Call, endpoint: Endpoint, route: Route, observer: ClientObserver
    ) -> None:
        self.call = call
        self.endpoint = endpoint
        self.route = route
        self.has_begun = self.is_complete = False
        self._is_abandoned = False
        self._messages: deque[bytes] = deque()
        self._code = Code.CANCELLED
        self._freshness = endpoint.freshness
        self._observer = observer
        self._started = time.monotonic()
        call.tried.append(endpoint.address)
        self._span = start_client_span(
            call.rpc, endpoint.address, endpoint.role, route=route, attempt=len(call.tried)
        )
        metadata = _metadata_for(call, endpoint, route)
        if self._span is not None:
            metadata = inject(self._span, metadata)
        timeout = max(0.0, call.deadline - self._started)
        self._sent = endpoint.send(call.rpc, call.request, timeout, metadata)

    async def begin(self, hold_bytes: int) -> None:
        """Wait for the whole answer, or until `hold_bytes` of a stream have arrived.

        `AttemptError` when the attempt failed.
        """
        if self.call.rpc.is_streaming:
            size = 0
            while size <= hold_bytes and (message := await self._receive()) is not None:
                self._messages.append(message)
                size += len(message)
            if not self.is_complete:
                self.info = self._served(await self._sent.initial_metadata(), ())
        else:
            self._messages.append(await self._result(self._sent))
            await self._complete()
        self.has_begun = True

    async def read(self) -> bytes | None:
        """Return the next message; None after the last. `AttemptError` as above."""
        if self._messages:
            return self._messages.popleft()
        return None if self.is_complete else await self._receive()

    async def _receive(self) -> bytes | None:
        message = await self._result(self._sent.read())
        if not isinstance(message, bytes):  # the end of the stream
            await self._complete()
            return None
        self.endpoint.answered_at = time.monotonic()
        return message

    async def _result(self, awaited: Awaitable[Any]) -> Any:
        """Return what the library gives. `AttemptError` in place of its errors."""
        try:
            return await awaited
        except grpc.aio.AioRpcError as error:
            self._code = Code(error.code().value[0])
            sent = dict(error.trailing_metadata() or ()).get(errors.ERROR_METADATA_KEY)
            found = read_failure(self.call, self._code, error.details() or "", sent)
            found.error.__cause__ = error
            if sent is not None:
                served = self._served(error.initial_metadata(), error.trailing_metadata())
                found.error.served_by = served.served_by
                found.error.route, found.error.lag = served.route, served.lag
                if found.failure is Failure.REQUEST:
                    self.endpoint.answered_at = time.monotonic()
        except asyncio.CancelledError:
            # gRPC also raises this when the client itself has cancelled the call.
            task = asyncio.current_task()
            is_ours = self._is_abandoned or self.endpoint.is_closed
            if not is_ours or (task is not None and task.cancelling()):
                raise
            what = "was closed during the call" if self.endpoint.is_closed else "does not answer"
            text = f"the connection to {self.endpoint.address} {what}"
            found = AttemptError(Failure.LOST, errors.Unavailable(text))
        raise found

    async def _complete(self) -> None:
        initial = await self._sent.initial_metadata()
        self.info = self._served(initial, await self._sent.trailing_metadata())
        self.is_complete, self._code = True, Code.OK
        self.endpoint.answered_at = time.monotonic()

    def _served(
        self, initial: Iterable[Any] | None, trailing: Iterable[Any] | None
    ) -> ResponseInfo:
        initial, trailing = tuple(initial or ()), tuple(trailing or ())
        found = dict((*initial, *trailing))
        route, lsn = found.get(consistency.ROUTE), found.get(consistency.LSN)
        is_copy = consistency.CACHE in found
        if route not in _ROUTES and self._freshness is not None and not is_copy:
            lag: float | None = self._freshness.lag(self._started)
        else:
            # The node knows the lag better if it routed the call, or answered from its local copy.
            lag = consistency.parse_lag(found.get(consistency.LAG))
        return ResponseInfo(
            served_by=found.get(consistency.SERVED_BY) or self.endpoint.address,
            role=found.get(consistency.ROLE) or self.endpoint.role.value,
            route=route if route in _ROUTES else self.route.value,
            lag=lag,
            backend=self.endpoint.address,
            lsn=lsn if lsn and consistency.parse_lsn(lsn) is not None else None,
            initial_metadata=initial,
            trailing_metadata=trailing,
        )

    def abandon(self) -> None:
        """Give up on the backend: `begin` fails, and the call goes on elsewhere."""
        self._is_abandoned = True
        self._sent.cancel()

    def end(self) -> None:
        """Cancel what is left of the call, and tell what became of the attempt."""
        self._sent.cancel()
        if self._span is not None:
            end_span(self._span, self._code)
        rpc, endpoint, route = self.call.rpc, self.endpoint, self.route.value
        self._observer.attempt_finished(
            rpc, endpoint.address, endpoint.role, route=route, code=self._code
        )


def _metadata_for(call: Call, backend: Backend, route: Route) -> Metadata:
    """Return the metadata of a call for one backend.

    What this client takes for a primary may be a router, which has to know all requirements. The
    lag of a replica's database is judged here, and its node must not forward the call to another.
    The node judges its local copy.
    """
    required = call.requirements
    metadata = [item for item in call.metadata if item[0] not in _SET_HERE]
    if required.min_lsn is not None:
        metadata.append((consistency.MIN_LSN, consistency.format_lsn(required.min_lsn)))
    if call.in_session or call.headers.want_lsn:
        metadata.append((consistency.WANT_LSN, "true"))
    if not required.allows_replica and may_use_replica(call.rpc, call.headers):
        metadata.append((consistency.CONSISTENCY, consistency.Consistency.PRIMARY))
    if required.max_lag is not None:
        if route is not Route.STALE:
            metadata.append((consistency.MAX_LAG, consistency.format_seconds(required.max_lag)))
        is_replica = backend.role is BackendRole.REPLICA
        if is_replica and all(key != consistency.FORWARDED for key, _ in metadata):
            metadata.append((consistency.FORWARDED, "client"))
    return metadata
