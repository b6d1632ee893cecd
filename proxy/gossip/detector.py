"""The failure detector: compares a member's silence with its usual interval between heartbeats.

Source: chitchat's failure detector with Quickwit's constants. Chitchat calls the ratio of silence
to mean interval "phi"; a member is alive while it is at most 8. The mean includes five intervals of
a prior, which makes the detector lenient with new members. Chitchat's prior is 5 s: with heartbeats
every second a member counts as dead after 34.7 s of silence (1 interval recorded), 18.7 s (10) or
10.5 s (60). Here the prior is the gossip interval if that is shorter: at Quickwit's default of 1 s
it is 8 s from the start.
"""

from __future__ import annotations

from array import array
from typing import Final

THRESHOLD: Final = 8.0
WINDOW: Final = 1_000
MAX_INTERVAL: Final = 10.0
PRIOR_INTERVAL: Final = 5.0
PRIOR_WEIGHT: Final = 5.0


class FailureDetector:
    """Records the heartbeats of one member. `last` is the time of the last one, or None."""

    def __init__(self, prior: float) -> None:
        """Expect heartbeats every `prior` seconds, at most 5, until some are recorded."""
        self._prior = PRIOR_WEIGHT * min(prior, PRIOR_INTERVAL)
        # At most WINDOW intervals, as an array: a deque takes four times the memory.
        self._intervals = array("d")
        self._total = 0.0
        self.last: float | None = None

    def record_heartbeat(self, now: float) -> None:
        """Record a heartbeat. After a silence of more than 10 s no interval is recorded."""
        last, self.last = self.last, now
        if last is None or now - last > MAX_INTERVAL:
            return
        self._total += now - last
        self._intervals.append(now - last)
        if len(self._intervals) > WINDOW:
            self._total -= self._intervals.pop(0)

    def timeout(self) -> float | None:
        """Return the seconds of silence after which the member is dead; None if it is not alive."""
        count = len(self._intervals)
        return THRESHOLD * (self._total + self._prior) / (count + PRIOR_WEIGHT) if count else None

    def is_alive(self, now: float) -> bool:
        """Return whether the member is alive; False until an interval is recorded."""
        timeout = self.timeout()
        return timeout is not None and self.last is not None and now - self.last <= timeout

    def reset(self) -> None:
        """Forget the intervals of a dead member, but not its last heartbeat."""
        del self._intervals[:]
        self._total = 0.0
