"""Refuses calls while too many are in flight, so that the others are answered in time."""

from __future__ import annotations

import math
from collections import Counter
from typing import Final

from proxy import errors
from proxy.postgres.pool import Database
from proxy.rpcs import Rpc
from proxy.telemetry.metrics import Metrics

# Calls that wait at once for a database that is away, whatever their RPC.
MAX_WAITING: Final = 100
_WAITING: Final = ""


class LoadShedder:
    """Counts the calls in flight, and limits them for a node with a database.

    Of each RPC at most twice as many are in flight as the pool has connections. Calls that come
    while the database is away do not count, and have a limit of their own.
    """

    def __init__(self, metrics: Metrics, database: Database | None) -> None:
        self._metrics = metrics
        self._database = database
        self._in_flight: Counter[str] = Counter()

    @property
    def in_flight(self) -> int:
        """The calls in flight."""
        return self._in_flight.total()

    def admit(self, rpc: Rpc) -> str:
        """Count a call as in flight, until `release` gets what this returns.

        `TooManyRequests` while there are too many; `Unavailable` while too many wait for the
        database.
        """
        group, limit = rpc.name, math.inf
        if self._database is not None:
            limit = 2 * self._database.settings.max_connections
            if self._database.is_recovering:
                group, limit = _WAITING, MAX_WAITING
        if self._in_flight[group] >= limit:
            self._metrics.request_shed(rpc)
            if group == _WAITING:
                raise errors.Unavailable(f"{MAX_WAITING} calls wait for the database already")
            raise errors.TooManyRequests()
        self._in_flight[group] += 1
        return group

    def release(self, group: str) -> None:
        """Count a call as ended."""
        self._in_flight[group] -= 1
