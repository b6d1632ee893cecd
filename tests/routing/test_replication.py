"""Lag derived from WAL positions: fixed scenarios and random histories.

In `replication.yaml`, `reports` lists `[requested_at, node, position, overrides]` in order of
arrival, and `lag` and `foreign` are the expected results at time `at`. Nodes whose names start with
"p" are primary nodes.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from ruamel.yaml import YAML

from proxy.routing.consistency import parse_lsn
from proxy.routing.freshness import Freshness, LagSource, is_stale, lag_seconds
from proxy.routing.replication import MAX_SAMPLES, PrimaryHistory, ReplicationReport, merge_reports

SCENARIOS: list[dict[str, Any]] = YAML(typ="safe").load(
    Path(__file__).with_name("replication.yaml")
)


class ReportLog:
    """Feeds reports into a `PrimaryHistory` the way the client does."""

    def __init__(self) -> None:
        self.history = PrimaryHistory()
        self.latest: dict[str, ReplicationReport] = {}

    def record(self, node: str, report: ReplicationReport) -> None:
        self.latest[node] = merge_reports(self.latest.get(node), report)
        if node.startswith("p"):
            primaries = [self.latest[name] for name in self.latest if name.startswith("p")]
            self.history = self.history.observe(self.latest[node], primaries)

    def lag(self, node: str, now: float) -> float | None:
        if node not in self.latest:
            return None
        return lag_seconds(self.history.freshness(self.latest[node]), now)


def make_report(
    requested_at: float,
    lsn: int | None,
    *,
    latency: float = 0.05,
    in_recovery: bool = False,
    timeline: int = 1,
    identity: str = "ours",
    own_lag: float | None = None,
    source: str = "heartbeat",
) -> ReplicationReport:
    estimate = None if own_lag is None else Freshness(requested_at - own_lag, LagSource(source))
    return ReplicationReport(
        requested_at, requested_at + latency, in_recovery, lsn, timeline, identity, estimate
    )


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda case: case["name"].replace(" ", "-"))
def test_scenario(scenario: dict[str, Any]) -> None:
    log = ReportLog()
    for requested_at, node, position, *rest in scenario["reports"]:
        lsn = None if position is None else parse_lsn(position)
        overrides = rest[0] if rest else {}
        log.record(node, make_report(requested_at, lsn, **overrides))
    lags = {node: log.lag(node, scenario["at"]) for node in scenario["lag"]}
    assert lags == pytest.approx(scenario["lag"])
    foreign = {node for node, report in log.latest.items() if log.history.is_foreign(report)}
    assert foreign == set(scenario.get("foreign", ()))


@given(
    st.lists(
        st.tuples(
            st.sampled_from(["write", "replay", "poll primary", "poll replica"]),
            st.floats(0.001, 1.0),
            st.integers(0, 20),
        ),
        max_size=60,
    )
)
def test_lag_is_never_understated(events: list[tuple[str, float, int]]) -> None:
    log = ReportLog()
    now = 0.0
    written = 1
    replayed = 1
    commit_times = {written: now}
    for action, seconds, amount in events:
        now += seconds
        if action == "write":
            written += 1
            commit_times[written] = now
        elif action == "replay":
            replayed = min(written, replayed + amount)
        elif action == "poll primary":
            log.record("primary", make_report(now, written, latency=seconds))
            now += seconds
        else:
            log.record("replica", make_report(now, replayed, latency=seconds))
            now += seconds
        lag = log.lag("replica", now)
        if lag is not None and replayed < written:
            assert lag >= now - commit_times[replayed + 1] - 1e-9


def test_old_positions_are_downsampled() -> None:
    log = ReportLog()
    for second in range(5000):
        log.record("primary", make_report(float(second), 100 * second + 1))
    log.record("replica", make_report(5000.0, 250_000))
    lag = log.lag("replica", 5000.0)
    assert lag is not None
    assert 2500.0 <= lag < 3600.0
    assert len(log.history.wal.samples) <= MAX_SAMPLES


def test_unknown_lag_is_stale_unless_there_is_no_limit() -> None:
    freshness = Freshness(100.0, LagSource.WAL)
    assert not is_stale(freshness, 10.0, now=110.0)
    assert is_stale(freshness, 10.0, now=110.1)
    assert is_stale(None, 10.0, now=110.0)
    assert not is_stale(None, None, now=110.0)
