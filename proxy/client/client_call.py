"""A call, and how it combines its own options with the client's."""

from __future__ import annotations

import time
from dataclasses import dataclass, replace

from proxy import errors
from proxy.client.durations import Duration, to_seconds
from proxy.routing.consistency import ALLOW_REPLICA, Consistency, RequestHeaders, read_headers
from proxy.routing.ranking import LagLimits, lowest_limit
from proxy.routing.requirements import Requirements, lag_limit_after_write, resolve_requirements
from proxy.rpcs import Metadata, Rpc


class ClientCall:
    """A request with its requirements and deadline. Timestamps are in monotonic seconds.

    Attributes:
        requirements: The conditions that a backend must meet.
        attempted: The backend address of each attempt so far.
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
        self.timeout = rpc.default_timeout if timeout is None else timeout
        self.started_at = time.monotonic()
        self.deadline = self.started_at + self.timeout
        self.attempted: list[str] = []

    def timeout_error(self) -> errors.Timeout:
        """Return the error to raise when the deadline has expired."""
        message = f"{self.rpc.name} did not finish within {self.timeout:g} s"
        if self.attempted:
            message += f" (tried {', '.join(sorted(set(self.attempted)))})"
        return errors.Timeout(message)


@dataclass
class CallDefaults:
    """The client's settings and state, which every call combines with its own options.

    Attributes:
        consistency: The level for calls that set none.
        max_lag: The client's lag limit in seconds, if any.
        serve_stale: Whether a read may exceed that limit as a last resort.
        written_at: Monotonic time at which the client's latest write ended, if there was one.
    """

    consistency: Consistency
    max_lag: float | None
    serve_stale: bool
    written_at: float | None = None

    def new_call(
        self,
        rpc: Rpc,
        request: bytes,
        *,
        timeout: Duration | None = None,
        metadata: Metadata = (),
        consistency: Consistency | None = None,
        max_lag: Duration | None = None,
        allow_replica: bool = False,
    ) -> ClientCall:
        """Create a call from its `CallOptions`.

        Raises:
            InvalidArgument: An option or metadata value is invalid.
        """
        if any(isinstance(item, str) for item in metadata):
            raise errors.InvalidArgument("option `metadata` must be a list of (key, value) pairs")
        if timeout is not None:
            timeout = to_seconds("timeout", timeout)
        if max_lag is not None:
            max_lag = to_seconds("max_lag", max_lag)
        if allow_replica:
            metadata = (*metadata, (ALLOW_REPLICA, "true"))
        headers = read_headers(rpc, metadata)
        if max_lag is not None:
            headers = replace(headers, max_lag=lowest_limit(headers.max_lag, max_lag))
        if headers.consistency is None:
            headers = self._with_level(headers, _parse_consistency(consistency or self.consistency))
        limits = LagLimits.from_settings(self.max_lag, serve_stale=self.serve_stale)
        requirements = resolve_requirements(rpc, headers, limits)
        return ClientCall(rpc, request, requirements, metadata=metadata, timeout=timeout)

    def _with_level(self, headers: RequestHeaders, level: Consistency) -> RequestHeaders:
        if level is not Consistency.READ_YOUR_WRITES:
            return replace(headers, consistency=level)
        if self.written_at is None:
            return headers
        limit = lag_limit_after_write(time.monotonic() - self.written_at)
        return replace(headers, consistency=level, max_lag=lowest_limit(headers.max_lag, limit))


def _parse_consistency(level: str) -> Consistency:
    try:
        return Consistency(level)
    except ValueError:
        raise errors.InvalidArgument(
            "option `consistency` must be `eventual`, `read_your_writes` or `primary`, "
            f"got {level!r}"
        ) from None
