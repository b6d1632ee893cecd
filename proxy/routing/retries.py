"""Why an attempt failed, and the limits on retries. `proxy.dispatch` does the retrying."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from proxy.errors import MetastoreError, TooManyRequests, Unsupported
from proxy.routing.consistency import Route

# While retries are throttled, one read per interval may still be retried.
THROTTLED_RETRY_INTERVAL_SECONDS: Final = 1.0
# A shorter lack of capacity is a burst, which a searcher's timeout leaves time to wait out.
LASTING_OVERLOAD_SECONDS: Final = 10.0
# This is longer than a read waits for capacity, so an overload does not end while reads are queued.
OVERLOAD_GAP_SECONDS: Final = 3.0


class Failure(Enum):
    """Why an attempt failed.

    Attributes:
        UNSENT: There was no connection, so the request never left this process.
        CONNECTION: The connection broke, the node became unresponsive, or the error came from the
            transport rather than from the metastore.
        BUSY: The node was overloaded and rejected the request without processing it.
        SHORT_OF_MEMORY: The node is healthy, but rejects large requests. The call does not wait.
        STALE: The node exceeds the lag limit. It remains a candidate for a stale response.
        SLOW: There was no response in time, and this node's cache can serve the read instead.
        BACKEND: The node returned an error that another node might not.
        UNSUPPORTED: The node is healthy, but only a newer one can understand the request.
        REQUEST: The node returned an error that every node would, such as `NotFound`.
        DEADLINE: The call's deadline expired.
    """

    UNSENT = auto()
    CONNECTION = auto()
    BUSY = auto()
    SHORT_OF_MEMORY = auto()
    STALE = auto()
    SLOW = auto()
    BACKEND = auto()
    UNSUPPORTED = auto()
    REQUEST = auto()
    DEADLINE = auto()


def classify_error(error: MetastoreError) -> Failure:
    """Return whether an error is the fault of the request, or why not."""
    if isinstance(error, TooManyRequests):
        return Failure.BUSY
    if isinstance(error, Unsupported):
        return Failure.UNSUPPORTED
    if error.route == Route.STALE:
        return Failure.STALE
    return Failure.BACKEND if error.is_transient else Failure.REQUEST


@dataclass(eq=False)
class AttemptError(Exception):
    """An attempt failed.

    Attributes:
        failure: The kind of failure, which determines whether the call is retried.
        error: The error that the caller receives if it is not.
    """

    failure: Failure
    error: MetastoreError


class RetryThrottle:
    """Suppresses most retries while all backends are failing, when they would multiply the load.

    Circuit breakers do not cover this case. They count a failure only if another backend served the
    same call, so that a bad request cannot eject healthy backends.
    """

    def __init__(self) -> None:
        self._next_retry_at: float | None = None

    def try_acquire(self, now: float) -> bool:
        """Return whether a call that starts at `now` may be retried."""
        if self._next_retry_at is None:
            return True
        if now < self._next_retry_at:
            return False
        self._next_retry_at = now + THROTTLED_RETRY_INTERVAL_SECONDS
        return True

    def record_failure(self, failures: Collection[Failure], now: float) -> None:
        """Record a failed call, and start throttling if it failed on several backends."""
        if sum(1 for failure in failures if failure is Failure.BACKEND) > 1:
            self._next_retry_at = now + THROTTLED_RETRY_INTERVAL_SECONDS

    def record_success(self) -> None:
        """Stop throttling."""
        self._next_retry_at = None


class OverloadDetector:
    """Tells a lasting overload, in which waiting only makes searches pile up, from a burst."""

    def __init__(self) -> None:
        self._started_at = -math.inf
        self._last_seen_at = -math.inf

    def record_no_capacity(self, now: float) -> bool:
        """Record that a read found no capacity, and return whether the overload is lasting."""
        if now - self._last_seen_at >= OVERLOAD_GAP_SECONDS:
            self._started_at = now
        self._last_seen_at = now
        return now - self._started_at >= LASTING_OVERLOAD_SECONDS
