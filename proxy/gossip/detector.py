"""A phi accrual failure detector, equivalent to chitchat's with Quickwit's constants.

Phi is the time since the last heartbeat divided by the mean interval between heartbeats. A member
is alive while phi is at most 8. The mean includes a prior with the weight of five samples.

Chitchat's prior is 5 s. With one heartbeat per second, it declares a member dead after 34.7 s (with
1 sample), 18.7 s (10 samples) or 10.5 s (60 samples). We use the gossip interval as the prior if it
is shorter, so at the default of 1 s the timeout starts at 8 s. It then settles at 3 to 5 s, because
a member's counter also rises with every message that it receives, and so several times per round.
"""

from __future__ import annotations

from array import array
from typing import Final

PHI_THRESHOLD: Final = 8.0
WINDOW_SIZE: Final = 1_000
MAX_INTERVAL_SECONDS: Final = 10.0
MAX_PRIOR_SECONDS: Final = 5.0
PRIOR_WEIGHT: Final = 5.0


class FailureDetector:
    """Decides whether one member is alive. All times are monotonic seconds."""

    def __init__(self, prior: float) -> None:
        """Assume a heartbeat every `prior` seconds until enough samples have been recorded."""
        self._prior_total = PRIOR_WEIGHT * min(prior, MAX_PRIOR_SECONDS)
        # An array needs a quarter of the memory of a deque.
        self._intervals = array("d")
        self._total = 0.0
        self.last_heartbeat_at: float | None = None

    def record_heartbeat(self, now: float) -> None:
        """Record a heartbeat. A very long gap is not counted as a sample."""
        previous = self.last_heartbeat_at
        self.last_heartbeat_at = now
        if previous is None or now - previous > MAX_INTERVAL_SECONDS:
            return
        self._total += now - previous
        self._intervals.append(now - previous)
        if len(self._intervals) > WINDOW_SIZE:
            self._total -= self._intervals.pop(0)

    def timeout(self) -> float | None:
        """Return the longest tolerated gap between heartbeats, or None without any samples."""
        count = len(self._intervals)
        if count == 0:
            return None
        mean_interval = (self._total + self._prior_total) / (count + PRIOR_WEIGHT)
        return PHI_THRESHOLD * mean_interval

    def is_alive(self, now: float) -> bool:
        """Return whether the member is alive, which requires at least one sample."""
        timeout = self.timeout()
        if timeout is None or self.last_heartbeat_at is None:
            return False
        return now - self.last_heartbeat_at <= timeout

    def reset(self) -> None:
        """Discard the samples, but keep the time of the last heartbeat."""
        del self._intervals[:]
        self._total = 0.0
