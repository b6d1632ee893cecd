"""Replication lag, derived from WAL positions.

The primary's WAL position is polled continuously. Every transaction that committed before a poll
was sent lies at or before the position it returned, so a replica that has replayed that position is
fresh as of the poll. This involves only the local monotonic clock, and the lag grows by itself if
the primary, the replica or the connection to either one stalls.

A replica node also estimates its own lag from timestamps. That estimate is used when it is more
precise, but never when WAL positions contradict it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Final

from proxy.routing.freshness import Freshness, LagSource

# Beyond this size, every other sample in the older half of a history is dropped.
MAX_SAMPLES: Final = 1024
# After this long without a position from a primary node, a standby's own estimate is used again.
PRIMARY_TIMEOUT_SECONDS: Final = 120.0


@dataclass(frozen=True, slots=True)
class ReplicationReport:
    """A node's report on its database.

    Attributes:
        requested_at: Monotonic time at which the report was requested.
        received_at: Monotonic time at which it arrived.
        in_recovery: Whether the database is a standby.
        lsn: The position that a primary has written or a standby has replayed, or None if unknown.
        timeline: The WAL timeline, or 0 if unknown.
        identity: An ID that only a primary database and its standbys share. Empty if unknown.
        freshness: The node's own estimate, or None if it has none.
    """

    requested_at: float
    received_at: float
    in_recovery: bool
    lsn: int | None
    timeline: int
    identity: str
    freshness: Freshness | None = None


def merge_reports(
    previous: ReplicationReport | None, incoming: ReplicationReport
) -> ReplicationReport:
    """Return the report to keep for a node, ignoring one that arrives out of order."""
    if previous is None:
        return incoming
    if incoming.requested_at < previous.requested_at:
        return previous
    # A node reports no identity while its database is unreachable.
    return replace(incoming, identity=incoming.identity or previous.identity)


@dataclass(frozen=True, slots=True)
class WalSample:
    """An observed end of the WAL.

    Attributes:
        lsn: The position in bytes.
        first_seen_at: The position existed by this time.
        last_seen_at: There was no later position before this time.
    """

    lsn: int
    first_seen_at: float
    last_seen_at: float


@dataclass(frozen=True, slots=True)
class WalHistory:
    """The end of the WAL over time, as samples in ascending order."""

    samples: tuple[WalSample, ...] = ()

    def add(self, lsn: int, requested_at: float, received_at: float) -> WalHistory:
        """Return a history that includes the result of another poll."""
        samples = list(self.samples)
        if samples and requested_at <= samples[-1].last_seen_at:
            return self
        first_seen_at = received_at
        while samples and samples[-1].lsn >= lsn:
            first_seen_at = min(first_seen_at, samples.pop().first_seen_at)
        samples.append(WalSample(lsn, first_seen_at, requested_at))
        if len(samples) > MAX_SAMPLES:
            # With fewer samples, `reached_at` can only overstate the lag.
            del samples[1 : MAX_SAMPLES // 2 : 2]
        return WalHistory(tuple(samples))

    def reached_at(self, lsn: int) -> float | None:
        """Return the last time at which the WAL ended at or before `lsn`, if it was observed."""
        index = bisect_right(self.samples, lsn, key=attrgetter("lsn"))
        return self.samples[index - 1].last_seen_at if index > 0 else None

    def contradicts(self, estimate: Freshness, lsn: int) -> bool:
        """Return whether WAL beyond `lsn` already existed at the time that `estimate` claims."""
        index = bisect_right(self.samples, lsn, key=attrgetter("lsn"))
        return index < len(self.samples) and self.samples[index].first_seen_at <= estimate.as_of


@dataclass(frozen=True, slots=True)
class PrimaryHistory:
    """What the primary nodes have reported about the primary database.

    WAL positions are comparable only within one timeline of one database.

    Attributes:
        identity: The database that most primary nodes use. In a tie, the first node decides.
        timeline: The highest timeline reported for that database.
        replacements: How often another server has taken over as the primary. The new server may
            never reach the positions of the old one.
        wal: The positions reported on the current timeline.
        received_at: When the latest position arrived.
    """

    identity: str = ""
    timeline: int = 0
    replacements: int = 0
    wal: WalHistory = WalHistory()
    received_at: float = 0.0

    def observe(
        self, report: ReplicationReport, primary_reports: Iterable[ReplicationReport]
    ) -> PrimaryHistory:
        """Return the history updated with a primary node's report.

        Args:
            report: The report that just arrived.
            primary_reports: The latest report of every primary node, including this one.
        """
        votes = Counter(primary.identity for primary in primary_reports if primary.identity)
        identity = max(votes, key=votes.__getitem__, default=self.identity)
        history = self if identity == self.identity else self._restart(identity, timeline=0)
        if report.in_recovery or report.lsn is None or report.identity != history.identity:
            return history
        if report.timeline == 0 or report.timeline < history.timeline:
            return history
        # Overlapping polls can return in any order, but a later poll never sees a lower position
        # unless the server has lost WAL.
        is_lower = bool(history.wal.samples) and report.lsn < history.wal.samples[-1].lsn
        has_lost_wal = is_lower and report.requested_at > history.received_at
        if report.timeline > history.timeline or has_lost_wal:
            history = self._restart(identity, report.timeline)
        wal = history.wal.add(report.lsn, report.requested_at, report.received_at)
        return replace(history, wal=wal, received_at=report.received_at)

    def is_foreign(self, report: ReplicationReport) -> bool:
        """Return whether a database is known to be neither the primary nor one of its standbys."""
        return bool(report.identity and self.identity) and report.identity != self.identity

    def is_current(self, now: float, max_age: float = PRIMARY_TIMEOUT_SECONDS) -> bool:
        """Return whether a primary node has reported a position in the last `max_age` seconds."""
        samples = self.wal.samples
        return bool(samples) and now - samples[-1].last_seen_at < max_age

    def is_on_other_timeline(self, report: ReplicationReport) -> bool:
        """Return whether a promotion has separated a database from the current primary."""
        return self.is_current(report.requested_at) and report.timeline not in (0, self.timeline)

    def replayed_lsn(self, report: ReplicationReport) -> int | None:
        """Return a replica's position, or None if it is not comparable with the primary's."""
        is_same_timeline = self.timeline > 0 and report.timeline == self.timeline
        return report.lsn if is_same_timeline and report.identity == self.identity else None

    def freshness(self, report: ReplicationReport) -> Freshness | None:
        """Return the freshness of a replica's data, or None if it is unknown."""
        if self.is_foreign(report) or self.is_on_other_timeline(report):
            return None
        candidates = []
        lsn = self.replayed_lsn(report)
        if (estimate := report.freshness) is not None:
            is_primary_reporting = self.is_current(report.requested_at)
            is_superseded = estimate.source is LagSource.STANDBY and is_primary_reporting
            is_contradicted = lsn is not None and self.wal.contradicts(estimate, lsn)
            if not is_superseded and not is_contradicted:
                candidates.append(estimate)
        if lsn is not None and (reached_at := self.wal.reached_at(lsn)) is not None:
            # The replica's database may have been replaced since it reported.
            candidates.append(Freshness(min(reached_at, report.received_at), LagSource.WAL))
        return max(candidates, key=attrgetter("as_of"), default=None)

    def _restart(self, identity: str, timeline: int) -> PrimaryHistory:
        replacements = self.replacements + 1 if self.timeline > 0 else self.replacements
        return PrimaryHistory(identity, timeline, replacements)
