"""A call that a client or a forwarding node sends."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from proxy import errors
from proxy.client.channel import BackendChannel
from proxy.routing.consistency import FORWARDED
from proxy.routing.requirements import Requirements
from proxy.rpcs import Metadata, Rpc

# One year. grpcio treats a deadline that overflows, such as infinity, as having expired.
_MAX_TIMEOUT_SECONDS: Final = 365 * 86_400.0


class ClientCall:
    """A request with its requirements and deadline. Timestamps are in monotonic seconds.

    Attributes:
        requirements: The conditions that a backend must meet.
        attempted: The backend address of each attempt so far.
        on_attempt: Called with the channel of each attempt.
        on_no_capacity: Called when a read first finds no capacity. Returns whether it may wait.
        is_spooled: Whether an attempt succeeds only once its whole stream is in `Attempt.spool`.
    """

    def __init__(
        self,
        rpc: Rpc,
        request: bytes,
        requirements: Requirements,
        *,
        metadata: Metadata = (),
        timeout: float | None = None,
    ) -> None:
        """Start the clock. The default `timeout` depends on the RPC."""
        self.rpc = rpc
        self.request = request
        self.requirements = requirements
        self.metadata = metadata
        self.timeout = (
            rpc.default_timeout if timeout is None else min(timeout, _MAX_TIMEOUT_SECONDS)
        )
        self.started_at = time.monotonic()
        self.deadline = self.started_at + self.timeout
        self.attempted: list[str] = []
        self.on_attempt: Callable[[BackendChannel], None] | None = None
        self.on_no_capacity: Callable[[], bool] | None = None
        self.is_spooled = False

    @property
    def is_forwarded(self) -> bool:
        """Whether a node is forwarding the call, so that no replica node will forward it again."""
        return any(key == FORWARDED for key, _ in self.metadata)

    def timeout_error(self) -> errors.Timeout:
        """Return the error to raise when the deadline has expired."""
        message = f"{self.rpc.name} did not finish within {self.timeout:g} s"
        if self.attempted:
            message += f" (tried {', '.join(sorted(set(self.attempted)))})"
        return errors.Timeout(message)
