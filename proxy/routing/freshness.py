"""Data freshness, and the lag that follows from it.

Components exchange a `Freshness`, which is a point in time, rather than a lag, which is outdated as
soon as it is computed. `None` stands for unknown freshness, and unknown counts as stale.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


class LagSource(StrEnum):
    """The evidence behind a lag measurement, from strongest to weakest.

    Attributes:
        WAL: The replayed WAL position, compared with the primary's.
        HEARTBEAT: The latest replicated heartbeat of a primary node.
        STANDBY: The standby's own estimate, which cannot account for WAL that it never received.
    """

    WAL = "wal"
    HEARTBEAT = "heartbeat"
    STANDBY = "standby"


@dataclass(frozen=True, slots=True)
class Freshness:
    """The point in time up to which data is known to be complete.

    Attributes:
        as_of: Monotonic time in seconds. The data includes every transaction committed earlier.
        source: How this was determined.
    """

    as_of: float
    source: LagSource

    def lag(self, now: float) -> float:
        """Return an upper bound on the lag at `now`, in seconds."""
        return lag_since(self.as_of, now)


def lag_since(as_of: float, now: float) -> float:
    """Return the lag of data that is complete up to `as_of`. Both times must share an epoch."""
    return max(0.0, now - as_of)


def lag_seconds(freshness: Freshness | None, now: float) -> float | None:
    """Return the lag at `now`, or None if it is unknown."""
    return None if freshness is None else freshness.lag(now)


def is_stale(freshness: Freshness | None, max_lag: float | None, now: float) -> bool:
    """Return whether the lag is unknown or exceeds `max_lag`. Nothing is stale without a limit."""
    if max_lag is None:
        return False
    return freshness is None or freshness.lag(now) > max_lag
