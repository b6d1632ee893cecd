"""Serves calls from a database."""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator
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
from proxy.routing.consistency import Route
from proxy.routing.freshness import Freshness
from proxy.routing.ranking import NO_LIMITS
from proxy.routing.requirements import Requirements, resolve_requirements
from proxy.routing.retries import AttemptError, Failure, classify_error
from proxy.server.admission import DatabaseAdmission
from proxy.server.server_call import Origin, ResponseMessages, ServerCall, StartedResponse
from proxy.telemetry.metrics import Metrics

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class DatabaseQuery(Protocol[T_co]):
    """`Metastore.stream` or `Metastore.read_indexes`, with the arguments of one read bound."""

    def __call__(
        self, metastore: Metastore, /, *, fail_fast: FailFast, lag_check: LagCheck | None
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

    async def handle(self, call: ServerCall) -> ResponseMessages:
        """Serve a call as the primary, within the caller's limits. A replica node rejects it."""
        if call.method.is_read and self._config.role.is_read_only:
            raise errors.Unavailable(
                f"node {self._config.node_id} is a replica node, but `{consistency.CONSISTENCY}` "
                "requires the primary: only a `metastore` node can serve this request"
            )
        headers = consistency.read_headers(call.method, call.metadata)
        requirements = resolve_requirements(call.method, headers, NO_LIMITS)
        query = partial(Metastore.stream, rpc=call.method, request=call.decode_request())
        try:
            response = await self.start(call, query, requirements)
        except AttemptError as failed:
            call.set_failure(self._config, failed.error)
            raise failed.error from failed.error.__cause__
        call.set_origin(self._config, response.origin)
        async with aclosing(response.messages()) as messages:
            async for message in messages:
                yield message

    async def start(
        self,
        call: ServerCall,
        query: DatabaseQuery[T],
        requirements: Requirements,
        fail_fast: FailFast = never,
    ) -> StartedResponse[T]:
        """Wait for the first result of a query.

        Args:
            call: The call that the query counts toward.
            query: What to read or write.
            requirements: The acceptable lag, which is checked on the connection that is used.
            fail_fast: Returns whether to fail instead of waiting for an unavailable database.

        Raises:
            AttemptError: Another candidate may be able to serve the call.
        """
        call.is_source_responsive = self._monitor.is_responsive
        origin = Origin()

        def accept(freshness: Freshness | None) -> None:
            nonlocal origin
            lag = requirements.lag_of(freshness, time.monotonic())
            if not requirements.limits.admits(lag):
                raise self.explain_lag(lag, requirements)
            origin = Origin(freshness, is_stale=not requirements.limits.is_fresh(lag))

        results = self._run(
            call, query, LagCheck(requirements.limits.preferred_lag, accept), fail_fast
        )
        try:
            first = await anext(results, None)
        except errors.MetastoreError as error:
            if (failure := classify_error(error)) is not Failure.REQUEST:
                raise AttemptError(failure, error) from None
            return StartedResponse(None, results, error, origin)
        return StartedResponse(first, results, None, origin)

    def explain_unusable(self) -> errors.Unavailable:
        """Return the error for a read that cannot use the database."""
        report = self._monitor.report
        reason = "its latest probe failed"
        if report.problem is not None:
            reason = report.problem.detail
        return errors.Unavailable(f"node {self._config.node_id} cannot use its database: {reason}")

    def explain_lag(self, lag: float | None, requirements: Requirements) -> errors.Unavailable:
        """Return the error for data that exceeds the hard limit. It carries the lag."""
        measured = "unknown" if lag is None else f"{lag:.3f} s"
        limit = requirements.ranking_limits.hard_limit
        error = errors.Unavailable(
            f"the lag of node {self._config.node_id} is {measured}, but `proxy.max_lag` or "
            f"`{consistency.MAX_LAG}` allows {limit:g} s: try another node"
        )
        error.route = Route.STALE.value
        error.lag = lag
        return error

    async def _run(
        self, call: ServerCall, query: DatabaseQuery[T], lag_check: LagCheck, fail_fast: FailFast
    ) -> AsyncGenerator[T, None]:
        self._metastore.check_access(call.method)
        ticket = self._admission.admit(call.method)
        # A large list holds its connection while its caller reads. If other calls are waiting for a
        # connection, a stream whose caller stops reading is closed early.
        is_pool_starved = self._metastore.database.pool.is_starved
        call.contention_checks.append(is_pool_starved)
        try:
            report = self._monitor.report
            if not report.is_schema_ready:
                raise self.explain_unusable()
            connection_check: LagCheck | None = lag_check
            if self._metastore.database.needs_primary:
                lag_check.accept(report.freshness)
                connection_check = None
            results = query(self._metastore, fail_fast=fail_fast, lag_check=connection_check)
            async with aclosing(results):
                async for result in results:
                    # From here on the caller sets the pace, and must not lock out others.
                    self._admission.release(call.method, ticket)
                    yield result
        finally:
            self._admission.release(call.method, ticket)
            call.contention_checks.remove(is_pool_starved)
