"""How old the data of each replica may be, from what the nodes report of their databases.

The client requests the position of a primary again and again. Everything that was committed before
a request left lies at or before the position in its answer. A replica that has replayed this
position therefore has everything that was committed before the request: it is fresh as of that
moment. No two clocks are compared. The lag grows by itself when the primary, the replica or the
connection to either stops.

Positions compare within one timeline of one cluster. The highest timeline of the primaries counts,
and the cluster that most primaries belong to. In a tie the first primary decides.

A replica's node also reports its own lag, and the smaller of the two lags counts. The standby's
own view counts only where no node reports a primary's position, as beside Quickwit's nodes.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from proxy.routing.backends import Backend, BackendRole, ReplicationReport
from proxy.routing.freshness import Freshness, Proof

# Positions of the primary that are remembered. Above this every second one of the older half is
# dropped, which can only make a lag look larger.
_MAX_POSITIONS: Final = 1024
# After so many seconds without a primary's position, the standby's own view counts again.
_SILENCE: Final = 120.0


class ReplicationTracker:
    """Judges `backends`, by address, from what they report of their databases.

    `replacements` counts how often another database has taken the primary's place. The new
    database may never reach the positions of the old one.
    """

    def __init__(self, backends: Mapping[str, Backend]) -> None:
        self.identity = ""
        self.timeline = 0
        self.replacements = 0
        self._backends = backends
        # The positions of the primary, and when each was requested. Both are in ascending order.
        self._lsns: list[int] = []
        self._requested_at: list[float] = []
        self._answered_at = 0.0

    def record(self, backend: Backend, report: ReplicationReport) -> None:
        """Record a report, and judge every backend anew."""
        last = backend.report
        if last is not None:
            if report.requested_at < last.requested_at:
                return
            # A database that is away does not tell whose it is.
            report = replace(report, identity=report.identity or last.identity)
        backend.report = report
        if backend.role is BackendRole.PRIMARY:
            self._settle_identity()
            self._add_position(report)
        # A backend that is about to replace another is not among them yet.
        for each in {backend, *self._backends.values()}:
            self._judge(each)

    def forget(self, backend: Backend) -> None:
        """Forget a backend's report: after a reconnect another database may be there."""
        backend.report = None
        self._judge(backend)

    def _settle_identity(self) -> None:
        reports = [b.report for b in self._backends.values() if b.role is BackendRole.PRIMARY]
        known = Counter(report.identity for report in reports if report and report.identity)
        identity = known.most_common(1)[0][0] if known else self.identity
        if identity != self.identity:
            self.identity = identity
            self._begin_timeline(0)

    def _begin_timeline(self, timeline: int) -> None:
        self.replacements += self.timeline > 0
        self.timeline = timeline
        self._lsns.clear()
        self._requested_at.clear()

    def _add_position(self, report: ReplicationReport) -> None:
        if report.in_recovery or report.lsn is None or report.identity != self.identity:
            return
        if report.timeline < max(1, self.timeline):
            return
        is_behind = bool(self._lsns) and report.lsn < self._lsns[-1]
        if report.timeline > self.timeline or (
            is_behind and report.requested_at > self._answered_at
        ):
            self._begin_timeline(report.timeline)
        if self._requested_at and report.requested_at <= self._requested_at[-1]:
            return
        # The same position at a later request says more.
        while self._lsns and self._lsns[-1] >= report.lsn:
            self._lsns.pop()
            self._requested_at.pop()
        self._lsns.append(report.lsn)
        self._requested_at.append(report.requested_at)
        self._answered_at = report.answered_at
        if len(self._lsns) > _MAX_POSITIONS:
            dropped = slice(1, _MAX_POSITIONS // 2, 2)
            del self._lsns[dropped], self._requested_at[dropped]

    def _judge(self, backend: Backend) -> None:
        report = backend.report
        identity = "" if report is None else report.identity
        backend.is_foreign = bool(identity and self.identity and identity != self.identity)
        backend.replayed = backend.freshness = None
        if report is None or backend.is_foreign or backend.role is BackendRole.PRIMARY:
            return
        if self._compares(report):
            backend.replayed = report.lsn
        backend.freshness = self.judge(report)

    def _compares(self, report: ReplicationReport) -> bool:
        return report.timeline == self.timeline > 0 and report.identity == self.identity

    def judge(self, report: ReplicationReport) -> Freshness | None:
        """Return how fresh a replica's data is, judged by its report; None is unknown."""
        own = report.freshness
        if self._requested_at and report.requested_at - self._requested_at[-1] < _SILENCE:
            if report.timeline not in (0, self.timeline):
                # Another standby was promoted, or this one.
                return None
            if own is not None and own.proof is Proof.STANDBY:
                own = None
        found = [] if own is None else [own]
        if report.lsn is not None and self._compares(report):
            reached = bisect_right(self._lsns, report.lsn) - 1
            if reached >= 0:
                # After its answer another database may have taken the replica's place.
                as_of = min(self._requested_at[reached], report.answered_at)
                found.append(Freshness(as_of, Proof.WAL))
        return max(found, key=lambda one: one.as_of, default=None)
