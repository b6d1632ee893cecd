"""Limits concurrent database calls, which keeps their latency in check under overload."""

from __future__ import annotations

from typing import Final

from proxy import errors
from proxy.postgres import Database
from proxy.rpcs import RPCS, Rpc
from proxy.telemetry.metrics import Metrics

# Calls of one RPC that may be in flight for each connection in the pool.
CALLS_PER_CONNECTION: Final = 2
# Calls of all RPCs that may wait for an unavailable database.
MAX_CALLS_DURING_RECOVERY: Final = 100


class DatabaseAdmission:
    """Rejects database calls beyond a per-RPC limit that derives from the pool size.

    Calls that arrive while the database is recovering share a separate, larger limit.
    """

    def __init__(self, database: Database, metrics: Metrics) -> None:
        self._database = database
        self._metrics = metrics
        self._calls_by_rpc: dict[str, set[object]] = {name: set() for name in RPCS}
        self._calls_during_recovery: set[object] = set()

    def admit(self, rpc: Rpc) -> object:
        """Admit a call and return a ticket to pass to `release`.

        Raises:
            TooManyRequests: Too many calls of this RPC are in flight.
            Unavailable: Too many calls are waiting for the database to recover.
        """
        if self._database.pool.is_recovering:
            tickets = self._calls_during_recovery
            if len(tickets) >= MAX_CALLS_DURING_RECOVERY:
                self._metrics.request_shed(rpc)
                raise errors.Unavailable(
                    f"{MAX_CALLS_DURING_RECOVERY} requests are already waiting for the database"
                )
        else:
            tickets = self._calls_by_rpc[rpc.name]
            if len(tickets) >= CALLS_PER_CONNECTION * self._database.settings.max_connections:
                self._metrics.request_shed(rpc)
                raise errors.TooManyRequests
        ticket = object()
        tickets.add(ticket)
        return ticket

    def release(self, rpc: Rpc, ticket: object) -> None:
        """Stop counting a call toward its limit. Idempotent."""
        self._calls_by_rpc[rpc.name].discard(ticket)
        self._calls_during_recovery.discard(ticket)
