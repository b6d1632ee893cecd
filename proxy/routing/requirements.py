"""What a call requires of the backend that serves it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from proxy.routing.consistency import Consistency, RequestHeaders
from proxy.rpcs import Rpc


@dataclass(frozen=True, slots=True)
class Requirements:
    """What a call requires of the backend that serves it.

    allows_replica   a replica may serve the call
    max_lag          bound of the age of a replica's data, in seconds
    min_lsn          a WAL position that the database must have replayed
    needs_lsn        the answer must carry a position, so the replica must report one
    """

    allows_replica: bool = True
    max_lag: float | None = None
    min_lsn: int | None = None
    needs_lsn: bool = False


ANY_REPLICA: Final = Requirements()
PRIMARY: Final = Requirements(allows_replica=False)


@dataclass
class Session:
    """The WAL position of what a client has written and seen: its next reads must include it.

    An answer without a position sets `is_unknown`. Reads then go to a primary, until a primary
    answers with a position. `recorded_at` is in monotonic seconds.
    """

    lsn: int | None = None
    is_unknown: bool = False
    recorded_at: float = 0.0

    def record(self, lsn: int | None, *, by_primary: bool, called_at: float, now: float) -> None:
        """Record the position of the answer to a call; None when it has none."""
        if lsn is None:
            self.is_unknown = True
            return
        # A lower position in a later call means that an older copy has replaced the database.
        if self.lsn is None or lsn > self.lsn or called_at > self.recorded_at:
            self.lsn, self.recorded_at = lsn, now
        if by_primary:
            self.is_unknown = False

    def forget(self) -> None:
        """Forget the position: the database that has replaced the primary may never reach it."""
        self.is_unknown = self.is_unknown or self.lsn is not None
        self.lsn = None


def may_use_replica(rpc: Rpc, headers: RequestHeaders) -> bool:
    """Return whether a replica may serve a call, unless its consistency level forbids it."""
    return rpc.is_stale_tolerant or (rpc.is_read and headers.allow_replica)


def resolve(
    rpc: Rpc,
    headers: RequestHeaders,
    consistency: Consistency,
    *,
    max_lag: float | None = None,
    min_lsn: int | None = None,
    session: Session | None = None,
) -> Requirements:
    """Return what a call requires, from its metadata, consistency level, options and session.

    Of several bounds and of several positions the strictest counts.
    """
    if not rpc.is_read:
        return PRIMARY
    is_for_primary = consistency is Consistency.PRIMARY
    positions = [headers.min_lsn, min_lsn]
    if consistency is Consistency.SESSION and session is not None:
        is_for_primary = session.is_unknown
        positions.append(session.lsn)
    allows_replica = may_use_replica(rpc, headers) and not is_for_primary
    bounds = [bound for bound in (headers.max_lag, max_lag) if bound is not None]
    return Requirements(
        allows_replica=allows_replica,
        max_lag=min(bounds, default=None) if allows_replica else None,
        min_lsn=max((one for one in positions if one is not None), default=None),
        needs_lsn=consistency is Consistency.SESSION,
    )
