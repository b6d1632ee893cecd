"""A call under way: what it requires, and how far it is."""

from __future__ import annotations

import time

from proxy import errors
from proxy.routing.backends import Backend
from proxy.routing.consistency import ALLOW_REPLICA, Consistency, parse_lsn, read_headers
from proxy.routing.requirements import Session, resolve
from proxy.routing.retries import Failure
from proxy.rpcs import Rpc
from proxy.telemetry.calls import Metadata


class Call:
    """A call under way, over all its attempts. Times are monotonic seconds.

    `default` and `bound` are the client's own consistency and `max_lag`; the arguments after them
    are the `CallOptions`. A call that is forwarded for another client has no `session`.
    `InvalidArgument` for metadata or options that do not parse.

    headers       what the metadata says of consistency
    in_session    whether the WAL position of the answer counts for the client's next reads
    tried         the address of each attempt
    failures      the backends that failed the call, and why; `error` is the last failure
    busy_since    when every backend was first too busy for the call
    is_single     the call is not repeated, because every backend has been failing reads
    """

    def __init__(
        self,
        rpc: Rpc,
        request: bytes,
        session: Session | None,
        *,
        default: Consistency,
        bound: float | None,
        timeout: float | None = None,
        metadata: Metadata = (),
        consistency: Consistency | None = None,
        max_lag: float | None = None,
        min_lsn: str | None = None,
        allow_replica: bool = False,
    ) -> None:
        position = None if min_lsn is None else parse_lsn(min_lsn)
        if min_lsn is not None and position is None:
            raise errors.InvalidArgument(
                f"option `min_lsn` must be a WAL position like `16/B374D848`, got {min_lsn[:64]!r}"
            )
        if max_lag is not None and not max_lag >= 0.0:
            raise errors.InvalidArgument(
                f"option `max_lag` must be seconds, not negative, got {max_lag}"
            )
        max_lag = min((one for one in (max_lag, bound) if one is not None), default=None)
        self.rpc = rpc
        self.request = request
        self.metadata = (*metadata, (ALLOW_REPLICA, "true")) if allow_replica else metadata
        self.headers = read_headers(rpc, self.metadata)
        level = self.headers.consistency or consistency or default
        self.requirements = resolve(
            rpc, self.headers, level, max_lag=max_lag, min_lsn=position, session=session
        )
        self.in_session = session is not None and (not rpc.is_read or level is Consistency.SESSION)
        self.timeout = rpc.deadline if timeout is None else timeout
        self.started = time.monotonic()
        self.deadline = self.started + self.timeout
        self.tried: list[str] = []
        self.failures: dict[Backend, Failure] = {}
        self.error: errors.MetastoreError | None = None
        self.busy_since: float | None = None
        self.is_single = False

    def timed_out(self) -> errors.Timeout:
        """Return the error for a call whose deadline passed."""
        tried = f" (tried {', '.join(sorted(set(self.tried)))})" if self.tried else ""
        return errors.Timeout(f"{self.rpc.name} did not finish within {self.timeout:g} s{tried}")
