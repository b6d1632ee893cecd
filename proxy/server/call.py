"""One call that a node serves, and what can serve it."""

from __future__ import annotations

import math
import time
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from typing import Final, Protocol

from proxy.config import NodeConfig
from proxy.routing import consistency
from proxy.routing.freshness import Freshness
from proxy.rpcs import Rpc
from proxy.telemetry.calls import CallRecord, Metadata

# Quickwit's clients set no deadline, and give up after so many seconds.
CALLER_TIMEOUT: Final = 10.0


@dataclass
class ServerCall(CallRecord):
    """A call under way. The metadata is sent to the caller before and after the answer.

    `deadline` is in monotonic seconds, infinite when the caller set none.
    """

    deadline: float = math.inf
    initial_metadata: Metadata = ()
    trailing_metadata: Metadata = ()

    @property
    def time_left(self) -> float:
        """Seconds until the caller's deadline."""
        return self.deadline - time.monotonic()

    @property
    def is_forwarded(self) -> bool:
        """Whether another node, or a client that judges replicas itself, has sent the call."""
        return any(key == consistency.FORWARDED for key, _ in self.metadata)

    def describe(
        self, config: NodeConfig, freshness: Freshness | None, *more: tuple[str, str]
    ) -> None:
        """Say after the answer that this node served it, and how old its data may be now."""
        facts = [(consistency.SERVED_BY, config.node_id), (consistency.ROLE, config.role.value)]
        if freshness is not None:
            facts.append((consistency.LAG, consistency.format_lag(freshness.lag(time.monotonic()))))
        if self.route:
            facts.append((consistency.ROUTE, self.route))
        self.trailing_metadata = (*facts, *more)


class Handler(Protocol):
    """Serves the RPCs of the metastore from bytes to bytes.

    Raises `MetastoreError`. One that was raised because another node failed the call has that
    node's `grpc.aio.AioRpcError` as its cause.
    """

    def answer(self, rpc: Rpc, request: bytes, call: ServerCall) -> AsyncGenerator[bytes, None]:
        """Yield the messages of the answer: one, unless the RPC streams."""
