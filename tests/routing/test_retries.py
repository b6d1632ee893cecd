"""Tests for the retry throttle."""

from __future__ import annotations

from proxy.routing.retries import THROTTLED_RETRY_INTERVAL_SECONDS, Failure, RetryThrottle


def test_throttle_allows_one_retry_per_interval_until_a_call_succeeds() -> None:
    throttle = RetryThrottle()
    throttle.record_failure([Failure.BACKEND], now=0.0)
    assert throttle.try_acquire(0.0)

    throttle.record_failure([Failure.BACKEND, Failure.BACKEND], now=0.0)
    later = THROTTLED_RETRY_INTERVAL_SECONDS
    assert [throttle.try_acquire(now) for now in (0.0, later, later)] == [False, True, False]

    throttle.record_success()
    assert throttle.try_acquire(later)
