"""When a replica node that gets no new data leaves the searches to a fresh one."""

from __future__ import annotations

import pytest

from proxy.state.cut_off import CutOffTimer
from proxy.state.database_report import DatabaseReport
from proxy.state.upstream_report import UpstreamReport
from tests.status.support import (
    HEALTHY,
    NOW,
    UNREACHABLE,
    aged,
    available_cache,
    backend,
    changed,
    report_of,
)

CACHE = available_cache(aged(0))
CUT_OFF = report_of(
    database=UNREACHABLE,
    cache=CACHE,
    backends=[backend("primary", "down"), backend("replica", "down")],
    max_lag=10.0,
    fresh_peer_idle_seconds=0.0,
)


def seconds_yielded(report_at, duration=600):
    """Return the seconds at which a node yields, given its report at each second."""
    timer = CutOffTimer()
    return [second for second in range(duration) if timer.update(report_at(second), NOW + second)]


def searched_until(last_search, second):
    """Return the report of a node whose fresh peer is used until a second, as gossip rounds it."""
    return changed(CUT_OFF, fresh_peer_idle_seconds=second - min(second, last_search) // 60 * 60)


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({}, id="connections refused"),
        pytest.param(
            {"backends": [backend("replica", "not_serving", has_database=True, problem="timeout")]},
            id="packets dropped",
        ),
        pytest.param(
            {"backends": [backend("replica", "too_old", has_database=False)]},
            id="two nodes cut off together",
        ),
        pytest.param(
            {"database": DatabaseReport(freshness=aged(11)), "cache": None},
            id="standby on the same host",
        ),
    ],
)
def test_cut_off_node_yields_after_forty_seconds(changes):
    assert seconds_yielded(lambda _: changed(CUT_OFF, **changes)) == list(range(40, 600))


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({"fresh_peer_idle_seconds": None}, id="no fresh peer"),
        pytest.param({"database": HEALTHY}, id="fresh"),
        pytest.param({"backends": [backend("primary")]}, id="forwards"),
        pytest.param({"backends": None}, id="may not forward"),
        pytest.param({"max_lag": None}, id="no limit"),
        pytest.param({"cache": available_cache(aged(0), is_waiting=True)}, id="waiting cache"),
        pytest.param({"upstreams": []}, id="router"),
        pytest.param({"backends": [backend("replica", "foreign")]}, id="peer has other databases"),
        pytest.param(
            {"upstreams": [UpstreamReport(HEALTHY, None, "a"), UpstreamReport(UNREACHABLE, CACHE)]},
            id="one of two databases",
        ),
    ],
)
def test_node_stays_ready(changes):
    assert not seconds_yielded(lambda _: changed(CUT_OFF, **changes))


def test_database_outage_takes_no_node_out_of_service_at_its_start_or_end():
    def report_at(second):
        is_peer_fresh = second < 15 or second >= 585
        return changed(CUT_OFF, fresh_peer_idle_seconds=0.0 if is_peer_fresh else None)

    assert not seconds_yielded(report_at)


def test_node_does_not_yield_to_a_peer_that_searchers_cannot_reach():
    assert not seconds_yielded(lambda second: searched_until(-1, second))


def test_node_returns_within_two_minutes_after_searchers_lose_the_fresh_peer():
    assert seconds_yielded(lambda second: searched_until(200, second)) == list(range(40, 301))


def test_node_returns_immediately_and_starts_over_after_a_cure():
    def report_at(second):
        return changed(CUT_OFF, database=HEALTHY) if second == 50 else CUT_OFF

    assert seconds_yielded(report_at, 100) == [*range(40, 50), *range(91, 100)]
