"""Keeps calls away from a backend that keeps failing.

::

    CLOSED  --FAILURES in a row--------> OPEN, for PAUSE seconds
    OPEN    --the pause is over--------> TRIAL: one call is let through
    TRIAL   --the call succeeds--------> CLOSED
    TRIAL   --the call fails-----------> OPEN, for twice as long, up to MAX_PAUSE
    TRIAL   --no outcome in TRIAL_TIME-> TRIAL: one more call
"""

from __future__ import annotations

import random
from typing import Final

FAILURES: Final = 3
# Seconds.
PAUSE: Final = 0.5
MAX_PAUSE: Final = 10.0
TRIAL_TIME: Final = 1.0


class CircuitBreaker:
    """The circuit breaker of one backend. Times are monotonic seconds.

    A backend gets calls while `open_until` is not in the future; it is 0 while the breaker is
    closed. `failures` are those since the last success.
    """

    def __init__(self) -> None:
        self.open_until = 0.0
        self.failures = 0
        self._pause = PAUSE
        self._is_trial = False

    def call_started(self, now: float) -> None:
        """Hold back further calls while the outcome of a trial is not known."""
        if 0.0 < self.open_until <= now:
            self._is_trial = True
            self.open_until = now + TRIAL_TIME

    def succeeded(self) -> None:
        """Count a success. Ignores a call that began before the breaker opened."""
        if self.open_until == 0.0 or self._is_trial:
            self.open_until = self.failures = 0
            self._pause = PAUSE
            self._is_trial = False

    def failed(self, now: float) -> bool:
        """Count a failure; return whether it opened the breaker."""
        if self.open_until > 0.0 and not self._is_trial:
            return False
        self.failures += 1
        if self.failures < FAILURES:
            return False
        # Drawn at random, so that clients do not all try the backend at the same moment.
        self.open_until = now + self._pause * random.uniform(0.5, 1.0)  # noqa: S311
        self._pause = min(2 * self._pause, MAX_PAUSE)
        self._is_trial = False
        return True
