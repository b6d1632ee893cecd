"""The state of one call across all of its attempts."""

from __future__ import annotations

import time

from proxy import errors
from proxy.routing.consistency import ALLOW_REPLICA, Consistency, parse_lsn, read_headers
from proxy.routing.requirements import ClientSession, resolve_requirements
from proxy.routing.retries import Failure
from proxy.rpcs import Metadata, Rpc


class ClientCall:
    """A request, its requirements and its progress. Timestamps are in monotonic seconds.

    Attributes:
        headers: The parsed `x-metastore-*` metadata.
        requirements: The conditions that a backend must meet.
        updates_session: Whether the response's WAL position applies to the client's later reads.
        attempted: The backend address of each attempt so far.
        failures: Why the call failed on each backend, by address.
        last_error: The error of the latest failed attempt.
        busy_since: When the call first found all backends overloaded.
        is_throttled: Whether retries are suppressed because all backends have been failing.
    """

    def __init__(
        self,
        rpc: Rpc,
        request: bytes,
        session: ClientSession | None,
        *,
        client_consistency: Consistency,
        client_max_lag: float | None,
        timeout: float | None = None,
        metadata: Metadata = (),
        consistency: Consistency | None = None,
        max_lag: float | None = None,
        min_lsn: str | None = None,
        allow_replica: bool = False,
    ) -> None:
        """Combine the client's settings with the `CallOptions`, and start the clock.

        `session` is None for a call that is forwarded on behalf of another client.

        Raises:
            InvalidArgument: An option or metadata value is invalid.
        """
        if any(isinstance(item, str) for item in metadata):
            raise errors.InvalidArgument("option `metadata` must be a list of (key, value) pairs")
        self.rpc = rpc
        self.request = request
        self.metadata = (*metadata, (ALLOW_REPLICA, "true")) if allow_replica else metadata
        self.headers = read_headers(rpc, self.metadata)
        level = _parse_consistency(self.headers.consistency or consistency or client_consistency)
        self.requirements = resolve_requirements(
            rpc,
            self.headers,
            level,
            max_lag=_effective_max_lag(max_lag, client_max_lag),
            min_lsn=_parse_min_lsn(min_lsn),
            session=session,
        )
        affects_session = not rpc.is_read or level is Consistency.SESSION
        self.updates_session = session is not None and affects_session
        self.timeout = rpc.default_timeout if timeout is None else timeout
        self.started_at = time.monotonic()
        self.deadline = self.started_at + self.timeout

        self.attempted: list[str] = []
        self.failures: dict[str, Failure] = {}
        self.last_error: errors.MetastoreError | None = None
        self.busy_since: float | None = None
        self.is_throttled = False

    def timeout_error(self) -> errors.Timeout:
        """Return the error to raise when the deadline has expired."""
        message = f"{self.rpc.name} did not finish within {self.timeout:g} s"
        if self.attempted:
            message += f" (tried {', '.join(sorted(set(self.attempted)))})"
        return errors.Timeout(message)


def _parse_consistency(level: str) -> Consistency:
    try:
        return Consistency(level)
    except ValueError:
        raise errors.InvalidArgument(
            f"option `consistency` must be `eventual`, `session` or `primary`, got {level!r}"
        ) from None


def _effective_max_lag(max_lag: float | None, client_max_lag: float | None) -> float | None:
    if max_lag is None:
        return client_max_lag
    if not max_lag >= 0.0:  # also rejects NaN
        raise errors.InvalidArgument(f"option `max_lag` must not be negative, got {max_lag}")
    return max_lag if client_max_lag is None else min(max_lag, client_max_lag)


def _parse_min_lsn(text: str | None) -> int | None:
    if text is None:
        return None
    lsn = parse_lsn(text)
    if lsn is None:
        raise errors.InvalidArgument(
            f"option `min_lsn` must be a WAL position such as `16/B374D848`, got {text[:64]!r}"
        )
    return lsn
