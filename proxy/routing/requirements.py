"""Derives the requirements that a backend must meet to serve a call."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from proxy.routing.consistency import Consistency, RequestHeaders
from proxy.rpcs import Rpc


@dataclass(frozen=True, slots=True)
class Requirements:
    """The conditions that a backend must meet to serve a call.

    Attributes:
        allows_replica: Whether a replica may serve the call.
        max_lag: Maximum replica lag, in seconds.
        min_lsn: A WAL position that the database must have replayed.
        needs_lsn: Whether the response must include a WAL position.
    """

    allows_replica: bool = True
    max_lag: float | None = None
    min_lsn: int | None = None
    needs_lsn: bool = False

    @property
    def depends_on_lsn(self) -> bool:
        """Whether only a replica with a known WAL position qualifies."""
        return self.min_lsn is not None or self.needs_lsn


ANY_REPLICA: Final = Requirements()
PRIMARY_ONLY: Final = Requirements(allows_replica=False)


@dataclass
class ClientSession:
    """Tracks the WAL position that a client's session-consistent reads must include.

    Attributes:
        lsn: A position that covers everything the client has read or written.
        needs_primary: Set after a response without a position. Reads then go to the primary until
            it returns one.
        recorded_at: When `lsn` was recorded, in monotonic seconds.
    """

    lsn: int | None = None
    needs_primary: bool = False
    recorded_at: float = 0.0

    def record(self, lsn: int | None, *, from_primary: bool, started_at: float, now: float) -> None:
        """Record the position, if any, returned by a call that began at `started_at`."""
        if lsn is None:
            self.needs_primary = True
            return
        # If a later call returns a lower position, the database was replaced by an older copy.
        if self.lsn is None or lsn > self.lsn or started_at > self.recorded_at:
            self.lsn = lsn
            self.recorded_at = now
        if from_primary:
            self.needs_primary = False

    def invalidate(self) -> None:
        """Discard the position after a failover, because the new primary may never reach it."""
        if self.lsn is not None:
            self.needs_primary = True
            self.lsn = None


def may_use_replica(rpc: Rpc, headers: RequestHeaders) -> bool:
    """Return whether a replica may serve a call, disregarding its consistency level."""
    return rpc.is_stale_tolerant or (rpc.is_read and headers.allow_replica)


def resolve_requirements(
    rpc: Rpc,
    headers: RequestHeaders,
    consistency: Consistency,
    *,
    max_lag: float | None = None,
    min_lsn: int | None = None,
    session: ClientSession | None = None,
) -> Requirements:
    """Combine a call's metadata, options and session. The strictest limit and position apply.

    Args:
        rpc: The RPC being called.
        headers: The call's parsed metadata.
        consistency: The effective consistency level.
        max_lag: The lag limit from the call's or client's options, in seconds.
        min_lsn: The WAL position from the call's options.
        session: The client's session, or None for a forwarded call.
    """
    if not rpc.is_read:
        return PRIMARY_ONLY
    needs_primary = consistency is Consistency.PRIMARY
    positions = [headers.min_lsn, min_lsn]
    if consistency is Consistency.SESSION and session is not None:
        needs_primary = session.needs_primary
        positions.append(session.lsn)
    allows_replica = may_use_replica(rpc, headers) and not needs_primary
    lag_limits = [limit for limit in (headers.max_lag, max_lag) if limit is not None]
    return Requirements(
        allows_replica=allows_replica,
        max_lag=min(lag_limits, default=None) if allows_replica else None,
        min_lsn=max((lsn for lsn in positions if lsn is not None), default=None),
        needs_lsn=consistency is Consistency.SESSION,
    )
