"""What a node can serve from one database and its cache."""

from __future__ import annotations

from dataclasses import dataclass

from proxy.problems import Problem, ProblemCode
from proxy.routing.freshness import Freshness, is_stale, lag_seconds
from proxy.routing.ranking import Candidate, CandidateKind, LagLimits, best_usable
from proxy.state.cache_status import CacheStatus
from proxy.state.database_report import DatabaseReport


@dataclass(frozen=True, slots=True)
class UpstreamReport:
    """The reports of one database and of its cache.

    Attributes:
        database: The monitor's latest report.
        cache: The state of the cache, or None if it is disabled.
        name: The key in `proxy.databases`, or empty on a node without that setting.
    """

    database: DatabaseReport
    cache: CacheStatus | None = None
    name: str = ""

    @property
    def has_cache(self) -> bool:
        """Whether the cache can serve searches, however stale."""
        return self.cache is not None and self.cache.is_available

    def candidates(self, now: float, *, is_database_usable: bool) -> list[Candidate]:
        """Return the candidates for a search at monotonic time `now`."""
        database_lag = lag_seconds(self.database.freshness, now)
        candidates = [Candidate(CandidateKind.DATABASE, database_lag, is_database_usable)]
        if self.cache is not None and self.has_cache:
            candidates.append(Candidate(CandidateKind.CACHE, self.cache.lag(now)))
        return candidates

    def served_freshness(self, max_lag: float | None, now: float) -> Freshness | None:
        """Return the freshness of the data that a search would get, or None if unknown."""
        candidates = self.candidates(now, is_database_usable=self.database.is_usable)
        best = best_usable(candidates, LagLimits(max_lag))
        if self.cache is not None and best is not None and best.kind is CandidateKind.CACHE:
            return self.cache.freshness
        return self.database.freshness if self.database.problem is None else None


@dataclass(frozen=True, slots=True, kw_only=True)
class UpstreamState:
    """The result of evaluating an `UpstreamReport`.

    Attributes:
        can_read: Whether the database or the cache can serve searches.
        freshness: How current the data is that they serve, or None if unknown.
        staleness: Set if there is data, but it exceeds `max_lag`.
    """

    report: UpstreamReport
    can_read: bool
    freshness: Freshness | None
    staleness: Problem | None

    @property
    def has_database(self) -> bool:
        """Whether the database is in service, however stale."""
        return self.report.database.problem is None

    @property
    def is_cache_only(self) -> bool:
        """Whether searches are served from the cache because the database is unusable."""
        return self.can_read and not self.has_database

    @property
    def failure(self) -> Problem | None:
        """Why the database is not used, or None if it is."""
        if self.has_database and not self.can_read:
            problem = self.staleness
        else:
            problem = self.report.database.problem
        return None if problem is None else problem.of_database(self.report.name)

    @property
    def problems(self) -> list[Problem]:
        """All problems of the database and the cache, the most fundamental first."""
        database = self.report.database
        problems = [database.problem, self.staleness, *database.warnings]
        if (cache := self.report.cache) is not None:
            problems += [cache.problem, *(saved.problem for saved in cache.saved)]
        return [
            problem.of_database(self.report.name) for problem in problems if problem is not None
        ]


def evaluate_upstream(report: UpstreamReport, limits: LagLimits, now: float) -> UpstreamState:
    """Rank a database and its cache at monotonic time `now`."""
    has_database = report.database.problem is None
    candidates = report.candidates(now, is_database_usable=has_database)
    freshness = report.served_freshness(limits.max_lag, now)
    has_data = has_database or report.has_cache
    return UpstreamState(
        report=report,
        can_read=best_usable(candidates, limits) is not None,
        freshness=freshness,
        staleness=describe_staleness(freshness, limits.max_lag, now) if has_data else None,
    )


def describe_staleness(
    freshness: Freshness | None, max_lag: float | None, now: float
) -> Problem | None:
    """Return the problem to report if data exceeds the node's `proxy.max_lag`."""
    if not is_stale(freshness, max_lag, now):
        return None
    limit = f"`proxy.max_lag` is {max_lag:g} s"
    if freshness is None:
        return Problem(ProblemCode.LAG_UNKNOWN, f"lag is unknown and {limit}")
    return Problem(ProblemCode.DATA_STALE, f"data is {freshness.lag(now):.1f} s old and {limit}")
