"""Periodic measurement of a database's replication state."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from proxy import errors
from proxy.postgres import Database
from proxy.postgres.errors import READ_ONLY_MESSAGE
from proxy.postgres.position import ServerPosition
from proxy.problems import Problem, ProblemCode
from proxy.replication.lag import LagEstimate, LagEstimator, ReplicationSample
from proxy.replication.reader import ReplicationReader
from proxy.routing.freshness import Freshness
from proxy.routing.replication import PrimaryHistory

# At startup, an unverified estimate is withheld for this long, so that the node has time to reach a
# primary node that may contradict it.
PRIMARY_DISCOVERY_SECONDS: Final = 5.0

_IDENTITY_UNAVAILABLE: Final = Problem(
    ProblemCode.DATABASE_IDENTITY_UNAVAILABLE,
    "the database's system identifier cannot be read: grant EXECUTE on the functions "
    "pg_control_system, pg_control_checkpoint and pg_control_recovery",
)
_PROMOTED: Final = Problem(
    ProblemCode.STANDBY_PROMOTED,
    "this node's standby was promoted, so reads now go to a primary: point the node at a standby",
)


class ReplicationProbe:
    """Samples a database and keeps the latest lag estimate.

    Attributes:
        position: The position read by the last successful probe.
        freshness: The freshness measured on that server, or None if unknown.
        warnings: The problems found by the last successful probe.
    """

    def __init__(
        self,
        database: Database,
        reader: ReplicationReader,
        primary_history: Callable[[], PrimaryHistory | None] | None,
    ) -> None:
        self.position: ServerPosition | None = None
        self.freshness: Freshness | None = None
        self.warnings: list[Problem] = []
        self._database = database
        self._reader = reader
        self._primary_history = primary_history
        self._estimator = LagEstimator()
        self._discovery_deadline = time.monotonic() + PRIMARY_DISCOVERY_SECONDS
        self._was_standby = False

    @property
    def is_reachable(self) -> bool:
        """Whether the latest position query succeeded."""
        return self._reader.last_position is not None

    @property
    def is_promoted(self) -> bool:
        """Whether the database has left recovery since this node started."""
        return self._was_standby and self.position is not None and not self.position.in_recovery

    async def run(self) -> ReplicationSample:
        """Take one sample and update the estimate.

        Raises:
            MetastoreError: The database could not be queried.
        """
        try:
            sample = await self._reader.sample()
        except errors.MetastoreError:
            # The server that comes back may be a different one, with older data.
            self.freshness = None
            raise
        position = sample.position
        if self.position is not None and self.position.incarnation != position.incarnation:
            self._estimator = LagEstimator()
        estimate = self._estimate(sample)
        self.position = position
        self.freshness = estimate.freshness
        if position.in_recovery:
            self._was_standby = True
        self.warnings = list(self._find_warnings(position, estimate))
        if not self._database.is_connected_only_to(position.incarnation):
            self.freshness = None
            await self._check_idle_connections()
        return sample

    def _estimate(self, sample: ReplicationSample) -> LagEstimate:
        history = None if self._primary_history is None else self._primary_history()
        estimate = self._estimator.estimate(sample, history or PrimaryHistory())
        is_discovering = history is not None and time.monotonic() < self._discovery_deadline
        if is_discovering and estimate.problem is not None and estimate.freshness is not None:
            return LagEstimate(None)
        return estimate

    async def _check_idle_connections(self) -> None:
        """Make the pool discard idle connections to a server that vanished without closing them."""
        if self._database.stats().idle:
            with suppress(errors.MetastoreError):
                async with self._database.acquire():
                    pass

    def _find_warnings(self, position: ServerPosition, estimate: LagEstimate) -> Iterator[Problem]:
        if estimate.problem is not None:
            yield estimate.problem
        if position.is_read_only and not self._database.read_only:
            yield Problem(ProblemCode.DATABASE_READ_ONLY, READ_ONLY_MESSAGE)
        if position.lsn_error is not None:
            detail = f"the WAL position cannot be read: {position.lsn_error}"
            yield Problem(ProblemCode.WAL_POSITION_UNAVAILABLE, detail)
        if not position.identity:
            yield _IDENTITY_UNAVAILABLE
        if self.is_promoted:
            yield _PROMOTED
