"""Tests for deriving requirements from metadata, consistency level and session."""

from __future__ import annotations

from proxy.routing.consistency import NO_HEADERS, Consistency, RequestHeaders
from proxy.routing.requirements import (
    ANY_REPLICA,
    PRIMARY_ONLY,
    ClientSession,
    Requirements,
    resolve_requirements,
)
from proxy.rpcs import RPCS

READ = RPCS["ListSplits"]
PRIMARY_READ = RPCS["ListShards"]
WRITE = RPCS["CreateIndex"]


def test_defaults_depend_on_the_rpc() -> None:
    assert resolve_requirements(READ, NO_HEADERS, Consistency.EVENTUAL) == ANY_REPLICA
    assert resolve_requirements(PRIMARY_READ, NO_HEADERS, Consistency.EVENTUAL) == PRIMARY_ONLY
    assert (
        resolve_requirements(WRITE, RequestHeaders(allow_replica=True), Consistency.SESSION)
        == PRIMARY_ONLY
    )


def test_strictest_lag_limit_and_lsn_apply() -> None:
    requirements = resolve_requirements(
        READ,
        RequestHeaders(max_lag=4.0, min_lsn=30),
        Consistency.SESSION,
        max_lag=6.0,
        min_lsn=40,
        session=ClientSession(50),
    )
    assert requirements == Requirements(max_lag=4.0, min_lsn=50, needs_lsn=True)


def test_lag_limit_does_not_apply_to_primary_reads() -> None:
    assert resolve_requirements(READ, NO_HEADERS, Consistency.PRIMARY, max_lag=1.0) == PRIMARY_ONLY
    assert (
        resolve_requirements(PRIMARY_READ, NO_HEADERS, Consistency.EVENTUAL, max_lag=1.0)
        == PRIMARY_ONLY
    )


class SessionDriver:
    """Drives a session with one response per second."""

    def __init__(self) -> None:
        self.session = ClientSession()
        self.now = 0.0

    def record(self, lsn: int | None, *, from_primary: bool = True, duration: float = 1.0) -> None:
        """Record the response to a call that took `duration` seconds."""
        self.now += 1.0
        self.session.record(
            lsn, from_primary=from_primary, started_at=self.now - duration + 0.1, now=self.now
        )

    def next_read(self) -> Requirements:
        return resolve_requirements(READ, NO_HEADERS, Consistency.SESSION, session=self.session)


def test_session_requires_the_highest_lsn_seen() -> None:
    driver = SessionDriver()
    assert driver.next_read() == Requirements(min_lsn=None, needs_lsn=True)
    driver.record(50)
    driver.record(70, from_primary=False)
    # This call overlapped the previous one, so its lower position is expected.
    driver.record(60, duration=5.0)
    assert driver.next_read() == Requirements(min_lsn=70, needs_lsn=True)


def test_session_uses_primary_until_lsn_is_known_again() -> None:
    driver = SessionDriver()
    driver.record(50)
    driver.record(None)
    assert not driver.next_read().allows_replica
    driver.record(60, from_primary=False)
    assert not driver.next_read().allows_replica
    driver.record(65)
    assert driver.next_read() == Requirements(min_lsn=65, needs_lsn=True)


def test_session_recovers_after_database_is_replaced_by_older_copy() -> None:
    driver = SessionDriver()
    driver.record(900)
    driver.record(30)
    assert driver.next_read() == Requirements(min_lsn=30, needs_lsn=True)
    driver.record(900)
    driver.session.invalidate()
    assert driver.next_read() == Requirements(allows_replica=False, needs_lsn=True)
    driver.record(40)
    assert driver.next_read() == Requirements(min_lsn=40, needs_lsn=True)
