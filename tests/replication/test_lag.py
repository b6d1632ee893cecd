"""The lag estimate for each combination of database state and evidence."""

from __future__ import annotations

from dataclasses import replace

import pytest

from proxy.postgres.position import ServerPosition
from proxy.problems import ProblemCode
from proxy.replication.heartbeat import Heartbeat
from proxy.replication.lag import LagEstimator, ReceiverStatus, ReplicationSample, SubscriptionState
from proxy.routing.freshness import LagSource
from proxy.routing.replication import PrimaryHistory, ReplicationReport
from tests.postgres.support import PRIMARY_POSITION
from tests.replication.support import WRITER

PRIMARY = PRIMARY_POSITION
STANDBY = replace(PRIMARY, in_recovery=True)
PROMOTED = replace(PRIMARY, timeline=2)
COPY = replace(PRIMARY, identity="2/5")
STREAMING = ReceiverStatus(received_lsn=100, replayed_lsn=100, is_streaming=True, commit_age=40.0)
DISCONNECTED = replace(STREAMING, is_streaming=False)
DIVERGED = ProblemCode.DATABASE_DIVERGED
UNVERIFIED = ProblemCode.LAG_UNVERIFIED


def sample(
    position: ServerPosition,
    heartbeat_age: float | None = None,
    *,
    at: float = 10.0,
    receiver: ReceiverStatus | None = None,
    subscription: SubscriptionState = SubscriptionState.NONE,
) -> ReplicationSample:
    """Build a sample whose heartbeat, if any, was written to `PRIMARY`."""
    heartbeat = None
    if heartbeat_age is not None:
        written_at = position.clock - heartbeat_age
        heartbeat = Heartbeat(written_at, PRIMARY.timeline, WRITER, PRIMARY.identity)
    return ReplicationSample(at, at, position, heartbeat, receiver, subscription)


def history_of(position: ServerPosition, lsn_by_time: dict[float, int]) -> PrimaryHistory:
    history = PrimaryHistory()
    for at, lsn in lsn_by_time.items():
        report = ReplicationReport(
            at, at, position.in_recovery, lsn, position.timeline, position.identity
        )
        history = history.observe(report, [report])
    return history


def evaluate(
    *samples: ReplicationSample, primary: PrimaryHistory | None = None
) -> tuple[float | None, LagSource | None, ProblemCode | None]:
    """Return the lag, its source and the problem code after the last sample."""
    estimator = LagEstimator()
    for current in samples:
        estimate = estimator.estimate(current, primary or PrimaryHistory())
    code = None if estimate.problem is None else estimate.problem.code
    if estimate.freshness is None:
        return None, None, code
    return estimate.freshness.lag(current.requested_at), estimate.freshness.source, code


class TestStandby:
    def test_lag_is_the_age_of_the_heartbeat(self) -> None:
        assert evaluate(sample(STANDBY, 0.5)) == (0.5, LagSource.HEARTBEAT, None)

    def test_lag_is_unknown_without_evidence(self) -> None:
        assert evaluate(sample(STANDBY)) == (None, None, None)
        assert evaluate(sample(STANDBY, 200)) == (None, None, None)

    def test_stopped_heartbeat_is_a_warning_only_while_streaming(self) -> None:
        assert evaluate(sample(STANDBY, 200, receiver=STREAMING)) == (
            40,
            LagSource.STANDBY,
            UNVERIFIED,
        )
        assert evaluate(sample(STANDBY, 200, receiver=DISCONNECTED)) == (
            40,
            LagSource.STANDBY,
            None,
        )

    def test_standby_is_current_once_no_more_wal_arrives(self) -> None:
        first = sample(STANDBY, receiver=STREAMING)
        second = sample(STANDBY, at=11, receiver=STREAMING)
        assert evaluate(first) == (40, LagSource.STANDBY, None)
        assert evaluate(first, second) == (0, LagSource.STANDBY, None)

    def test_disconnected_standby_is_as_old_as_its_last_commit(self) -> None:
        first = sample(STANDBY, receiver=STREAMING)
        second = sample(STANDBY, at=11, receiver=DISCONNECTED)
        assert evaluate(first, second) == (40, LagSource.STANDBY, None)


class TestClockSkew:
    def test_heartbeat_from_the_future_reveals_skew(self) -> None:
        first = sample(STANDBY, -5)
        assert evaluate(first) == (0, LagSource.HEARTBEAT, None)
        assert evaluate(first, sample(STANDBY, 15, at=30)) == (20, LagSource.HEARTBEAT, None)

    def test_wal_sender_reveals_skew(self) -> None:
        skewed = replace(STANDBY, sender_clock_skew=3.0)
        assert evaluate(sample(skewed, 1)) == (4, LagSource.HEARTBEAT, None)

    def test_primary_positions_override_the_heartbeat(self) -> None:
        """The primary's clock is 60 s ahead, and the standby is 30 s behind."""
        primary = history_of(PRIMARY, {0: 100, 1: 200, 30: 900})
        assert evaluate(sample(STANDBY, -30, at=30), primary=primary) == (30, LagSource.WAL, None)

    @pytest.mark.parametrize("heartbeat_age", [-30, None])
    def test_unreplayed_wal_overrides_timestamps(self, heartbeat_age: float | None) -> None:
        samples = []
        for second in range(41):
            receiver = ReceiverStatus(130 + second, 100 + second, is_streaming=True, commit_age=-30)
            samples.append(sample(STANDBY, heartbeat_age, at=second, receiver=receiver))
        initial_lag, _, _ = evaluate(samples[0])
        final_lag, _, _ = evaluate(*samples)
        assert initial_lag is None
        assert final_lag == 30

    @pytest.mark.parametrize(("receiver", "lag"), [(STREAMING, 30), (DISCONNECTED, 60)])
    def test_commit_from_the_future_reveals_skew(self, receiver: ReceiverStatus, lag: int) -> None:
        """There is no heartbeat, the primary's clock is 60 s ahead, and WAL is late or missing."""
        current = replace(STREAMING, commit_age=-60)
        behind = replace(receiver, received_lsn=200, replayed_lsn=200, commit_age=lag - 60)
        samples = [sample(STANDBY, at=0, receiver=current), sample(STANDBY, at=60, receiver=behind)]
        assert evaluate(*samples) == (lag, LagSource.STANDBY, UNVERIFIED)


class TestPrimaryDatabase:
    @pytest.mark.parametrize("heartbeat_age", [None, 0.5])
    def test_has_no_lag(self, heartbeat_age: float | None) -> None:
        assert evaluate(sample(PRIMARY, heartbeat_age)) == (0, LagSource.WAL, None)

    @pytest.mark.parametrize("seconds", [20, 300])
    def test_stays_fresh_with_a_warning_after_the_primary_nodes_stop(self, seconds: float) -> None:
        samples = [sample(PRIMARY, 0, at=0), sample(PRIMARY, seconds, at=seconds)]
        primary = history_of(PRIMARY, {0: 100})
        assert evaluate(*samples, primary=primary) == (0, LagSource.WAL, UNVERIFIED)

    def test_primary_node_without_a_heartbeat_confirms_it(self) -> None:
        primary = history_of(PRIMARY, {10: 100})
        assert evaluate(sample(PRIMARY, 300), primary=primary) == (0, LagSource.WAL, None)

    def test_leftover_subscription_is_ignored(self) -> None:
        migrated = sample(PRIMARY, 0.5, subscription=SubscriptionState.STOPPED)
        assert evaluate(migrated) == (0, LagSource.WAL, None)


class TestDivergence:
    @pytest.mark.parametrize("position", [PRIMARY, STANDBY])
    @pytest.mark.parametrize("heartbeat_age", [None, 0.5, 300])
    def test_primary_nodes_use_another_database(
        self, position: ServerPosition, heartbeat_age: float | None
    ) -> None:
        abandoned = sample(position, heartbeat_age, receiver=STREAMING)
        assert evaluate(abandoned, primary=history_of(COPY, {10: 1})) == (None, None, DIVERGED)

    def test_former_primary_after_a_failover(self) -> None:
        primary = history_of(PROMOTED, {10: 100})
        assert evaluate(sample(PRIMARY, 1), primary=primary) == (None, None, DIVERGED)

    @pytest.mark.parametrize("position", [PROMOTED, COPY, replace(COPY, in_recovery=True)])
    def test_copy_that_stops_receiving_heartbeats(self, position: ServerPosition) -> None:
        assert evaluate(sample(position, 30)) == (30, LagSource.HEARTBEAT, None)
        assert evaluate(sample(position, 300)) == (None, None, DIVERGED)

    def test_subscriber_without_a_heartbeat(self) -> None:
        running = sample(COPY, subscription=SubscriptionState.RUNNING)
        stopped = sample(COPY, subscription=SubscriptionState.STOPPED)
        assert evaluate(running) == (0, LagSource.STANDBY, UNVERIFIED)
        assert evaluate(stopped) == (None, None, DIVERGED)

    def test_subscriber_with_the_primary_heartbeat_has_not_diverged(self) -> None:
        running = sample(COPY, 2, subscription=SubscriptionState.RUNNING)
        primary = history_of(PRIMARY, {10: 900})
        assert evaluate(running, primary=primary) == (2, LagSource.HEARTBEAT, None)

    def test_database_replaced_after_the_last_primary_node_left_has_not_diverged(self) -> None:
        samples = [sample(PRIMARY, at=0), sample(COPY, at=300)]
        assert evaluate(*samples, primary=history_of(PRIMARY, {1: 100})) == (0, LagSource.WAL, None)

    def test_divergence_outlasts_the_primary_node_that_revealed_it(self) -> None:
        samples = [sample(COPY, at=0), sample(COPY, at=300)]
        assert evaluate(*samples, primary=history_of(PRIMARY, {1: 100})) == (None, None, DIVERGED)
