"""The results of the `database-load` suite: each server's load by the rate of searches."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from itertools import pairwise
from statistics import median


class Replicas(StrEnum):
    """The replica nodes of a deployment."""

    NONE = "no replica nodes"
    QUICKWIT = "Quickwit's replicas"
    PROXY = "metastore-proxy"


class Server(StrEnum):
    """One of the two PostgreSQL servers."""

    PRIMARY = "primary"
    STANDBY = "standby"


@dataclass(frozen=True)
class Load:
    """A server's load during one measurement.

    Attributes:
        cpu_percent: The CPU use of all its processes, in percent of one core.
        replica_logins_per_minute: The part of `logins_per_minute` that replica nodes cause.
        scanned_rows_per_minute: Table rows and index entries that queries have read.
    """

    cpu_percent: float
    logins_per_minute: float
    replica_logins_per_minute: float
    scanned_rows_per_minute: int


@dataclass(frozen=True)
class LoadCurve:
    """One server's load in one deployment, under one kind of search.

    Attributes:
        rounds: For each round, the load at each sustained number of searches per second.
    """

    replicas: Replicas
    server: Server
    search: str
    rounds: list[dict[int, Load]] = field(default_factory=list)

    @property
    def cpu_percent(self) -> dict[int, float]:
        """The median CPU use at each rate that every round sustained."""
        return {
            rate: median(load.cpu_percent for load in self.at(rate))
            for rate in self.rounds[0]
            if all(rate in loads for loads in self.rounds)
        }

    def at(self, rate: int) -> list[Load]:
        """Return each round's load at a rate that all of them sustained."""
        return [loads[rate] for loads in self.rounds]

    def break_even_rate(self, baseline: LoadCurve) -> float | None:
        """Return the interpolated rate at which this curve drops below another, if it does."""
        own = self.cpu_percent
        other = baseline.cpu_percent
        savings = [(rate, other[rate] - own[rate]) for rate in sorted(own.keys() & other.keys())]
        for (low_rate, low), (high_rate, high) in pairwise(savings):
            if low <= 0 < high:
                return low_rate + (high_rate - low_rate) * -low / (high - low)
        return None
