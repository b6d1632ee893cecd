"""Estimating the lag of a replica node's database. This module does no I/O and reads no clock.

The database's own state gives a first estimate:

| Database                                      | Recent heartbeat | Expired heartbeat | None     |
|-----------------------------------------------|------------------|-------------------|----------|
| standby                                       | heartbeat        | receiver *        | receiver |
| writable, and not known to be a copy          | no lag           | no lag *          | no lag   |
| copy: restored, promoted or a live subscriber | heartbeat        | diverged          | no lag * |
| stopped logical subscriber                    | diverged         | diverged          | diverged |

An asterisk marks estimates that come with a warning. For example, a primary database whose primary
nodes have stopped looks exactly like one that they have abandoned. Quickwit's own nodes write no
heartbeat, so in that case the warning appears when none of them is connected. Conversely, a
restored or promoted copy that one of them is connected to is served despite an expired heartbeat.

Reports from primary nodes then confirm, refine or override the estimate. WAL positions always take
precedence over timestamps.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, NamedTuple

from proxy.postgres.position import ServerPosition
from proxy.problems import Problem, ProblemCode
from proxy.replication.heartbeat import HEARTBEAT_KEY, Heartbeat
from proxy.routing.freshness import Freshness, LagSource
from proxy.routing.replication import PrimaryHistory, ReplicationReport, WalHistory

# An older heartbeat means that no node is writing it. Until then, the standby may be disconnected
# without knowing it, which takes up to a minute to detect (`wal_receiver_timeout`).
HEARTBEAT_EXPIRY_SECONDS: Final = 120.0
# On the database that it is written to, a heartbeat cannot be delayed, so it expires sooner.
LOCAL_HEARTBEAT_EXPIRY_SECONDS: Final = 10.0
# Time allowed for primary nodes to reconnect before their absence is reported.
WRITER_GRACE_SECONDS: Final = 15.0
# How long a report from a primary node vouches for the database.
CONFIRMATION_TTL_SECONDS: Final = 5.0
# How long an observed clock skew is assumed to persist.
CLOCK_SKEW_WINDOW_SECONDS: Final = 600.0
CLOCK_SKEW_WARNING_SECONDS: Final = 5.0

_URI_HINT: Final = "point this node at the primary database or one of its standbys"
_HEARTBEAT_HINT: Final = (
    "start a primary node, or check this node's database URI. If only Quickwit's own nodes write "
    f"to the metastore now, delete the key `{HEARTBEAT_KEY}` in the `kv` table"
)
_OTHER_DATABASE: Final = Problem(
    ProblemCode.DATABASE_DIVERGED, f"the primary nodes use a different database: {_URI_HINT}"
)
_OTHER_TIMELINE: Final = Problem(
    ProblemCode.DATABASE_DIVERGED,
    f"a promotion left this database on a different timeline than the primary: {_URI_HINT}",
)
_STOPPED_SUBSCRIPTION: Final = Problem(
    ProblemCode.DATABASE_DIVERGED,
    "the database is a logical subscriber whose subscription is not running: resume it, or drop it "
    "if this is now the primary database",
)
_ABANDONED_COPY: Final = Problem(
    ProblemCode.DATABASE_DIVERGED,
    f"the database is a copy that no longer receives heartbeats: {_HEARTBEAT_HINT}",
)
_HEARTBEAT_STOPPED: Final = Problem(
    ProblemCode.LAG_UNVERIFIED,
    f"the heartbeat has stopped, so the metastore may have moved: {_HEARTBEAT_HINT}",
)
_NO_WRITER: Final = Problem(
    ProblemCode.LAG_UNVERIFIED,
    "no primary node is connected to this database, so the metastore may have moved: start a "
    "primary node, or check this node's database URI",
)
_UNMEASURED_SUBSCRIPTION: Final = Problem(
    ProblemCode.LAG_UNVERIFIED,
    "the lag of a logical subscriber cannot be measured without a heartbeat: run a primary node, "
    "and include the `kv` table in the publication",
)
_CLOCK_SKEW: Final = Problem(
    ProblemCode.LAG_UNVERIFIED,
    "the primary database's clock is ahead of this database's: synchronize the clocks",
)


class SubscriptionState(Enum):
    """Whether the `splits` table is fed by logical replication."""

    NONE = auto()
    RUNNING = auto()
    STOPPED = auto()


@dataclass(frozen=True, slots=True)
class ReceiverStatus:
    """A standby's own view of its replication progress.

    Attributes:
        received_lsn: The end of the WAL as far as the standby knows, or None if it never streamed.
        replayed_lsn: The replay position.
        is_streaming: Whether the standby believes that it is connected to its primary.
        commit_age: Seconds since the last replayed commit, or None if there was none.
    """

    received_lsn: int | None
    replayed_lsn: int
    is_streaming: bool
    commit_age: float | None


@dataclass(frozen=True, slots=True)
class ReplicationSample:
    """What one probe read from the database.

    Attributes:
        requested_at: Monotonic time at which the probe started.
        received_at: Monotonic time at which it finished.
        position: The server's position.
        heartbeat: The heartbeat visible on the server, if any.
        receiver: The replication progress, if the server is a standby that exposes it.
        subscription: The state of logical replication into this database.
        has_writer: Whether a primary node is connected, or None if that was not checked.
    """

    requested_at: float
    received_at: float
    position: ServerPosition
    heartbeat: Heartbeat | None = None
    receiver: ReceiverStatus | None = None
    subscription: SubscriptionState = SubscriptionState.NONE
    has_writer: bool | None = None


@dataclass(frozen=True, slots=True)
class LagEstimate:
    """The result of evaluating a sample.

    Attributes:
        freshness: How current the data is, or None if unknown.
        problem: Why the database has diverged from the primary, or why the estimate is uncertain.
    """

    freshness: Freshness | None
    problem: Problem | None = None


class _SkewSample(NamedTuple):
    observed_at: float
    seconds: float


class LagEstimator:
    """Turns a series of samples from one server into lag estimates."""

    def __init__(self) -> None:
        # A sliding-window maximum, with the samples in order of decreasing skew.
        self._clock_skews: deque[_SkewSample] = deque()
        self._writer_seen_at: float | None = None
        self._identity_first_seen_at: dict[str, float] = {}
        self._received_wal = WalHistory()
        self._last_received_lsn: int | None = None
        self._receiver_estimate: Freshness | None = None

    def estimate(self, sample: ReplicationSample, primary: PrimaryHistory) -> LagEstimate:
        """Evaluate the next sample.

        Args:
            sample: The state of this node's database.
            primary: What primary nodes have reported. Empty if none of ours has been reached.
        """
        position = sample.position
        if position.in_recovery:
            local = self._estimate_standby(sample)
        else:
            local = self._estimate_writable(sample)
        report = ReplicationReport(
            requested_at=sample.requested_at,
            received_at=sample.received_at,
            in_recovery=position.in_recovery,
            lsn=position.lsn,
            timeline=position.timeline,
            identity=position.identity,
            freshness=local.freshness,
        )
        first_seen_at = self._identity_first_seen_at.setdefault(
            position.identity, sample.requested_at
        )
        if primary.is_foreign(report):
            has_left = bool(primary.wal.samples) and not primary.is_current(sample.requested_at)
            if has_left and primary.received_at < first_seen_at:
                # The database may have been restored or upgraded since the last primary node left.
                return local
            # A logical subscriber has its own identity, but it carries the primary's heartbeat.
            is_subscriber = sample.subscription is not SubscriptionState.NONE
            if is_subscriber and sample.heartbeat and sample.heartbeat.identity == primary.identity:
                return local
            return LagEstimate(None, _OTHER_DATABASE)
        if primary.is_on_other_timeline(report) and not position.in_recovery:
            # A standby is given time to follow the new timeline. Until then, its lag is unknown.
            return LagEstimate(None, _OTHER_TIMELINE)
        is_primary_reporting = primary.is_current(sample.requested_at, CONFIRMATION_TTL_SECONDS)
        if is_primary_reporting and primary.replayed_lsn(report) is not None:
            return LagEstimate(primary.freshness(report))
        if local.problem is not None and local.problem.code is ProblemCode.DATABASE_DIVERGED:
            return local
        return LagEstimate(primary.freshness(report), local.problem)

    def _estimate_writable(self, sample: ReplicationSample) -> LagEstimate:
        position = sample.position
        heartbeat = sample.heartbeat
        no_lag = Freshness(sample.requested_at, LagSource.WAL)
        if heartbeat is not None and _was_written_here(heartbeat, sample):
            has_expired = position.clock - heartbeat.at > LOCAL_HEARTBEAT_EXPIRY_SECONDS
            return LagEstimate(no_lag, _HEARTBEAT_STOPPED if has_expired else None)
        if sample.subscription is SubscriptionState.STOPPED:
            return LagEstimate(None, _STOPPED_SUBSCRIPTION)
        if heartbeat is not None:
            if (estimate := self._from_heartbeat(sample)) is not None:
                return estimate
            if sample.has_writer and sample.subscription is SubscriptionState.NONE:
                # The copy has become the primary database of nodes that write no heartbeat.
                return LagEstimate(no_lag, _HEARTBEAT_STOPPED)
            return LagEstimate(None, _ABANDONED_COPY)
        if sample.subscription is SubscriptionState.RUNNING:
            assumed = Freshness(sample.requested_at, LagSource.STANDBY)
            return LagEstimate(assumed, _UNMEASURED_SUBSCRIPTION)
        if sample.has_writer is not False or self._writer_seen_at is None:
            self._writer_seen_at = sample.requested_at
        is_unused = sample.requested_at - self._writer_seen_at > WRITER_GRACE_SECONDS
        return LagEstimate(no_lag, _NO_WRITER if is_unused else None)

    def _estimate_standby(self, sample: ReplicationSample) -> LagEstimate:
        estimate = self._from_heartbeat(sample)
        if estimate is None:
            if sample.heartbeat is not None and sample.heartbeat.is_foreign_to(sample.position):
                return LagEstimate(None, _ABANDONED_COPY)
            # A disconnected standby needs no warning, because its lag grows.
            is_streaming = sample.receiver is not None and sample.receiver.is_streaming
            problem = _HEARTBEAT_STOPPED if sample.heartbeat and is_streaming else None
            estimate = self._from_receiver(sample)
            estimate = LagEstimate(estimate.freshness, problem or estimate.problem)
        return LagEstimate(self._limit_by_replay(estimate.freshness, sample), estimate.problem)

    def _from_heartbeat(self, sample: ReplicationSample) -> LagEstimate | None:
        """Estimate from the heartbeat's age. Return None if it is missing or has expired."""
        if sample.heartbeat is None:
            return None
        age = sample.position.clock - sample.heartbeat.at
        if age >= HEARTBEAT_EXPIRY_SECONDS:
            return None
        # A primary clock that is ahead hides lag, so add as much skew as there is evidence for.
        # One that is behind only overstates the lag.
        skew = self._observe_skew(sample, age)
        freshness = Freshness(sample.requested_at - (age + skew), LagSource.HEARTBEAT)
        return LagEstimate(freshness, _CLOCK_SKEW if skew > CLOCK_SKEW_WARNING_SECONDS else None)

    def _from_receiver(self, sample: ReplicationSample) -> LagEstimate:
        """Treat a standby as current while no WAL arrives, or else as old as its last commit."""
        receiver = sample.receiver
        if receiver is None:
            return LagEstimate(None)
        skew = self._observe_skew(sample, receiver.commit_age or 0.0)
        is_caught_up = (
            receiver.is_streaming
            and receiver.received_lsn is not None
            and receiver.received_lsn == self._last_received_lsn
            and receiver.replayed_lsn >= receiver.received_lsn
        )
        self._last_received_lsn = receiver.received_lsn
        age = 0.0 if is_caught_up else receiver.commit_age
        # A commit from the future means clock skew. It does not prove that the data is fresh,
        # unless the standby is still streaming.
        if age is not None and (age >= 0 or receiver.is_streaming):
            as_of = sample.requested_at if is_caught_up else sample.requested_at - (age + skew)
            if self._receiver_estimate is None or as_of > self._receiver_estimate.as_of:
                self._receiver_estimate = Freshness(as_of, LagSource.STANDBY)
        problem = _CLOCK_SKEW if skew > CLOCK_SKEW_WARNING_SECONDS else None
        return LagEstimate(self._receiver_estimate, problem)

    def _limit_by_replay(
        self, freshness: Freshness | None, sample: ReplicationSample
    ) -> Freshness | None:
        """Correct an estimate that is contradicted by WAL received but not yet replayed."""
        receiver = sample.receiver
        if receiver is None or receiver.received_lsn is None:
            return freshness
        now = sample.requested_at
        self._received_wal = self._received_wal.add(receiver.received_lsn, now, now)
        if freshness and self._received_wal.contradicts(freshness, receiver.replayed_lsn):
            reached_at = self._received_wal.reached_at(receiver.replayed_lsn)
            return None if reached_at is None else Freshness(reached_at, LagSource.STANDBY)
        return freshness

    def _observe_skew(self, sample: ReplicationSample, timestamp_age: float) -> float:
        """Record the skew that a primary's timestamp reveals, and return the recent maximum."""
        now = sample.requested_at
        skew = max(0.0, -timestamp_age, sample.position.sender_clock_skew or 0.0)
        skews = self._clock_skews
        while skews and skews[0].observed_at < now - CLOCK_SKEW_WINDOW_SECONDS:
            skews.popleft()
        while skews and skews[-1].seconds <= skew:
            skews.pop()
        skews.append(_SkewSample(now, skew))
        return skews[0].seconds


def _was_written_here(heartbeat: Heartbeat, sample: ReplicationSample) -> bool:
    """Return whether a heartbeat was written to this server, rather than copied to it."""
    position = sample.position
    if heartbeat.timeline and position.timeline and heartbeat.timeline != position.timeline:
        return False
    if heartbeat.identity and position.identity:
        return heartbeat.identity == position.identity
    return sample.subscription is SubscriptionState.NONE
