"""Rate limiting of the database time that cache sync consumes."""

from __future__ import annotations

from proxy.cache.clock import Clock


class CpuBudget:
    """A token bucket of database time.

    The cost of a statement is known only after it has run, so the balance can go negative. Callers
    then postpone further work until it has recovered.

    Attributes:
        share: The sustained fraction of one database core that may be used.
    """

    def __init__(self, clock: Clock, *, share: float, burst_seconds: float) -> None:
        self.share = share
        self._clock = clock
        self._burst_seconds = burst_seconds
        self._balance_seconds = burst_seconds
        self._refilled_at = clock.monotonic()

    def is_exhausted(self) -> bool:
        """Return whether further work must be postponed."""
        self._refill()
        return self._balance_seconds < 0

    def charge(self, seconds: float) -> None:
        """Account for database time that has been used."""
        self._refill()
        self._balance_seconds -= seconds

    def _refill(self) -> None:
        now = self._clock.monotonic()
        earned_seconds = (now - self._refilled_at) * self.share
        self._balance_seconds = min(self._balance_seconds + earned_seconds, self._burst_seconds)
        self._refilled_at = now
