"""What follows a failed attempt of a call. Pure.

A read is repeated on other backends, a write is sent once. A slow call is not repeated.

While every backend fails reads, retries would only triple the load, so most reads are tried once.
The circuit breaker does not cover this case: it counts a failure only if another backend could
answer the same call, so that a bad request ejects no backend.
"""

from __future__ import annotations

from collections.abc import Collection
from enum import Enum
from typing import Final, NamedTuple

# So many nodes may fail a read: two replicas, and then the primary.
MAX_FAILURES: Final = 3
# While every backend fails reads, one in so many seconds is repeated.
PROBE_INTERVAL: Final = 1.0
# Less time than this (seconds) is not worth another attempt.
MIN_TIME: Final = 0.005


class Failure(Enum):
    """Why an attempt failed.

    UNSENT   the call never left this process: there was no connection
    LOST     the connection ended, or the node fell silent
    BUSY     the node refused the call as one too many, before any work on it
    BEHIND   the replica has not reached the position that the call asks for
    BACKEND  the node failed: another one may answer
    REQUEST  the node answered: the request would fail everywhere
    LATE     the call's deadline passed
    """

    UNSENT = "unsent"
    LOST = "lost"
    BUSY = "busy"
    BEHIND = "behind"
    BACKEND = "backend"
    REQUEST = "request"
    LATE = "late"


class Next(Enum):
    """What follows.

    WAIT       the call goes to any backend, the same one too, once that is connected
    ELSEWHERE  the call goes to another backend
    RAISE      the caller gets the error
    """

    WAIT = "wait"
    ELSEWHERE = "elsewhere"
    RAISE = "raise"


class Progress(NamedTuple):
    """How far a call is.

    failures   why its attempts failed, the last one included
    time_left  seconds until its deadline
    is_single  the call is tried once, because every backend has been failing reads
    """

    is_read: bool
    failures: Collection[Failure]
    time_left: float = 1.0
    is_single: bool = False


def after(failure: Failure, progress: Progress) -> Next:
    """Return what follows `failure`."""
    if failure is Failure.UNSENT:
        return Next.WAIT
    if failure in (Failure.REQUEST, Failure.LATE) or not progress.is_read:
        return Next.RAISE
    limit = 1 if progress.is_single else MAX_FAILURES
    if count_failed(progress.failures) >= limit or progress.time_left < MIN_TIME:
        return Next.RAISE
    return Next.ELSEWHERE


def count_failed(failures: Collection[Failure]) -> int:
    """Return how many nodes have failed a call themselves."""
    return sum(1 for failure in failures if failure is Failure.BACKEND)
