"""Serves calls from a database."""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from functools import partial
from typing import Protocol, TypeVar

from proxy import errors
from proxy.config import NodeConfig
from proxy.metastore import Metastore
from proxy.postgres.pool import FailFast, never
from proxy.postgres.query_runner import LagCheck
from proxy.replication.monitor import DatabaseMonitor
from proxy.routing import consistency
from proxy.routing.freshness import Freshness
from proxy.routing.ranking import NO_LIMITS
from proxy.routing.requirements import Requirements, resolve_requirements
from proxy.server.admission import DatabaseAdmission
from proxy.server.server_call import Origin, ResponseMessages, ServerCall
from proxy.state.database_report import DatabaseReport
from proxy.telemetry.metrics import Metrics

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class DatabaseQuery(Protocol[T_co]):
    """`Metastore.stream` or `Metastore.read_indexes`, with its positional arguments bound."""

    def __call__(
        self, *, fail_fast: FailFast, lag_check: LagCheck | None
    ) -> AsyncGenerator[T_co, None]:
        """Yield the results."""


class DatabaseHandler:
    """Runs calls on PostgreSQL.

    A read whose requirements the database cannot meet fails with `Unavailable`, so that the caller
    can retry it on another node.
    """

    def __init__(
        self, config: NodeConfig, metastore: Metastore, monitor: DatabaseMonitor, metrics: Metrics
    ) -> None:
        self._config = config
        self._metastore = metastore
        self._monitor = monitor
        self._admission = DatabaseAdmission(metastore.database, metrics)

    @property
    def report(self) -> DatabaseReport:
        """The result of the database's latest probe."""
        return self._monitor.report

    async def handle(self, call: ServerCall) -> ResponseMessages:
        """Serve a call as the primary, within the caller's limits. A replica node rejects it."""
        if call.method.is_read and self._config.role.is_read_only:
            raise errors.Unavailable(
                f"node {self._config.node_id} is a replica node, but `{consistency.CONSISTENCY}` "
                "requires the primary: only a `metastore` node can serve this request"
            )
        headers = consistency.read_headers(call.method, call.metadata)
        requirements = resolve_requirements(call.method, headers, NO_LIMITS)
        query = partial(self._metastore.stream, call.method, call.decode_request())
        origin = Origin()
        try:
            async with aclosing(self.serve(call, query, requirements, origin)) as messages:
                async for message in messages:
                    yield message
        finally:
            call.set_origin(self._config, origin)

    async def serve(
        self,
        call: ServerCall,
        query: DatabaseQuery[T],
        requirements: Requirements,
        origin: Origin,
        *,
        fail_fast: FailFast = never,
        is_outranked: Callable[[float | None], bool] = lambda _lag: False,
    ) -> AsyncGenerator[T, None]:
        """Yield the results of a query.

        Args:
            call: The call that the query counts toward.
            query: What to read or write.
            requirements: The acceptable lag.
            origin: Receives the lag of the connection that was used.
            fail_fast: Returns whether to fail instead of waiting for an unavailable database.
            is_outranked: Called with the lag of a stale connection. Returns whether to give up.
        """

        def accept(freshness: Freshness | None) -> None:
            lag = requirements.lag_of(freshness, time.monotonic())
            origin.freshness = freshness
            origin.is_stale = not requirements.limits.is_fresh(lag)
            if origin.is_stale and (not requirements.limits.admits(lag) or is_outranked(lag)):
                raise self.explain_lag(freshness, requirements)

        ticket = self._admission.admit(call.method)
        call.contention_checks.append(self._has_pool_waiters)
        try:
            if not self.report.is_schema_ready:
                raise self.explain_unusable()
            lag_check = None
            if self._metastore.database.needs_primary:
                accept(self.report.freshness)
            else:
                lag_check = LagCheck(requirements.limits.max_lag, accept)
            async with aclosing(query(fail_fast=fail_fast, lag_check=lag_check)) as results:
                async for result in results:
                    # From here on the caller sets the pace, and must not lock out others.
                    self._admission.release(call.method, ticket)
                    yield result
        finally:
            self._admission.release(call.method, ticket)
            call.contention_checks.remove(self._has_pool_waiters)

    def explain_unusable(self) -> errors.Unavailable:
        """Return the error for a read that cannot use the database."""
        problem = self.report.problem
        reason = "its latest probe failed" if problem is None else problem.detail
        return errors.Unavailable(f"node {self._config.node_id} cannot use its database: {reason}")

    def explain_lag(
        self, freshness: Freshness | None, requirements: Requirements
    ) -> errors.Unavailable:
        """Return the error for data that is too old."""
        lag = requirements.lag_of(freshness, time.monotonic())
        measured = "unknown" if lag is None else f"{lag:.3f} s"
        return errors.Unavailable(
            f"the lag of node {self._config.node_id} is {measured}, but `proxy.max_lag` or "
            f"`{consistency.MAX_LAG}` allows {requirements.limits.max_lag:g} s: try another node"
        )

    def _has_pool_waiters(self) -> bool:
        return self._metastore.database.stats().waiting > 0
