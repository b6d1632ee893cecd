"""The state of a node's database, as published by its monitor."""

from __future__ import annotations

from dataclasses import dataclass

from proxy.problems import Problem, ProblemCode
from proxy.routing.freshness import Freshness


@dataclass(frozen=True, slots=True, kw_only=True)
class DatabaseReport:
    """An immutable snapshot of a database's health and replication state.

    Attributes:
        problem: Why the database cannot serve requests, or None if it can.
        warnings: Problems that degrade the service without stopping it.
        freshness: How current the data is, or None if unknown.
        is_schema_ready: Whether the schema has been validated. An outage does not reset this.
        is_standby: Whether the server was in recovery when last reached, or None if it never was.
        is_promoted: Whether the server has left recovery since this node started.
        lsn: The latest WAL position in bytes, or None if unknown.
        heartbeat_at: Monotonic time of the latest heartbeat that this node wrote or, on a replica
            node, read.
    """

    problem: Problem | None = None
    warnings: tuple[Problem, ...] = ()
    freshness: Freshness | None = None
    is_schema_ready: bool = True
    is_standby: bool | None = None
    is_promoted: bool = False
    lsn: int | None = None
    heartbeat_at: float | None = None

    @property
    def is_diverged(self) -> bool:
        """Whether there is evidence that the database does not hold the primary's live data."""
        return any(warning.code is ProblemCode.DATABASE_DIVERGED for warning in self.warnings)

    def heartbeat_age(self, now: float) -> float | None:
        """Return the seconds since the latest heartbeat, or None if there is none."""
        return None if self.heartbeat_at is None else max(0.0, now - self.heartbeat_at)
