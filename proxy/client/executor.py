"""Executes calls: selects a backend, sends the request and retries on failure.

The decisions themselves are made by `proxy.routing`.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from typing import Final

from proxy import errors
from proxy.client.attempt import Attempt
from proxy.client.client_call import ClientCall
from proxy.client.failures import AttemptError
from proxy.client.monitor import TopologyMonitor, log_fields
from proxy.client.options import ClientOptions
from proxy.client.topology import Topology
from proxy.routing.backend_selection import BackendSelector, Selection, backend_status
from proxy.routing.backends import (
    Backend,
    BackendRole,
    BackendState,
    BackendStatus,
    BackendTraffic,
    Eligibility,
)
from proxy.routing.circuit_breaker import CircuitBreaker
from proxy.routing.ranking import best_usable
from proxy.routing.retries import Failure, RetryDecision, RetryThrottle, decide_retry
from proxy.telemetry.calls import ClientObserver, current_call

log = logging.getLogger(__name__)

# The backoff is random, so that calls that were rejected together do not return together.
_BUSY_BACKOFF_RANGE_SECONDS: Final = (0.05, 0.2)


class CallExecutor:
    """Runs the attempts of each call against the monitor's current topology."""

    def __init__(
        self, monitor: TopologyMonitor, options: ClientOptions, observer: ClientObserver
    ) -> None:
        self._monitor = monitor
        self._options = options
        self._observer = observer
        self._throttle = RetryThrottle()
        self._traffic: dict[str, BackendTraffic] = {}
        # Each attempt keeps its counters, because its backend may be removed while it runs.
        self._in_flight: dict[Attempt, BackendTraffic] = {}
        monitor.subscribe(self._on_topology_update)

    async def execute(self, call: ClientCall) -> Attempt:
        """Try backends until one responds.

        Returns:
            The committed attempt. If it is a stream, the caller must `release` it when done.

        Raises:
            MetastoreError: No backend is available, or the last permitted attempt failed.
        """
        call.is_throttled = not self._throttle.try_acquire(call.started_at)
        try:
            while True:
                attempt = self._start_attempt(call, await self._wait_for_backend(call))
                try:
                    await attempt.wait_for_response(self._options.stream_buffer_size)
                except AttemptError as error:
                    self._handle_failure(attempt, error.failure, error.error)
                else:
                    self._record_response(attempt)
                    return attempt
                finally:
                    # Free the slot now, so that a stream whose caller stalls cannot hold it.
                    if attempt.is_fallback:
                        self._in_flight[attempt].fallbacks -= 1
                    if attempt.is_complete or not attempt.is_committed:
                        self.release(attempt)
        except errors.MetastoreError:
            self._throttle.record_failure(call.failures.values(), time.monotonic())
            raise
        finally:
            if record := current_call.get():
                record.attempts += len(call.attempted)

    def release(self, attempt: Attempt) -> None:
        """Finish an attempt, canceling it if it is still running. Idempotent."""
        traffic = self._in_flight.pop(attempt, None)
        if traffic is None:
            return
        traffic.in_flight -= 1
        attempt.close()

    def abandon_all(self) -> None:
        """Fail all attempts in flight."""
        for attempt in list(self._in_flight):
            attempt.abandon()

    def check_open(self) -> None:
        """Raise `Unavailable` if the client is closed, and `RuntimeError` on the wrong loop."""
        self._monitor.check_event_loop()
        if not self._monitor.is_open:
            raise errors.Unavailable("the client is closed; call `open()` or use `async with`")

    # Status

    def selector(self) -> BackendSelector:
        """Return a selector for the current topology and traffic."""
        topology = self._monitor.topology
        options = self._options
        return BackendSelector(
            topology.backends,
            self._traffic,
            time.monotonic(),
            zone=options.availability_zone,
            max_fallbacks=options.fallback_concurrency if topology.expects_replicas else None,
        )

    @property
    def fallbacks(self) -> int:
        """The number of fallback reads in flight."""
        return sum(traffic.fallbacks for traffic in self._traffic.values())

    def statuses(self) -> tuple[BackendStatus, ...]:
        """Return a snapshot of all backends, primaries first."""
        now = time.monotonic()
        statuses = [
            backend_status(backend, self._traffic[address], self._options.max_lag, now)
            for address, backend in self._monitor.topology.backends.items()
        ]
        return tuple(sorted(statuses, key=lambda status: (status.role.value, status.address)))

    def describe_backends(self) -> str:
        """Summarize the state of discovery and of every backend, for an error message."""
        discovery = self._monitor.discovery
        statuses = self.statuses()
        parts = []
        primaries = [status for status in statuses if status.role is BackendRole.PRIMARY]
        if all(primary.eligibility is Eligibility.STANDBY for primary in primaries):
            parts.append(f"no primary is known: {discovery.no_primary_reason}")
        parts.extend(f"{name}: {error}" for name, error in discovery.dns_errors.items())
        for status in statuses:
            role = "" if status.role is BackendRole.UNKNOWN else f"{status.role.value} "
            state = "serving" if status.eligibility is Eligibility.ELIGIBLE else status.eligibility
            parts.append(f"{role}{status.address}: {status.problem or state}")
        return "; ".join(parts)

    # Selection

    async def _wait_for_backend(self, call: ClientCall) -> Selection:
        """Select a backend, waiting up to `connect_timeout` for one to start serving.

        After that, a connected but unhealthy primary is accepted, since it can report the cause.
        """
        connect_deadline = min(call.started_at + self._options.connect_timeout, call.deadline)
        while True:
            self.check_open()
            now = time.monotonic()
            if now >= call.deadline:
                raise call.timeout_error()
            can_wait = now < connect_deadline
            rivals = call.get_rivals()
            selector = self.selector()
            selection = selector.select(call.requirements, call.failures, rivals)
            if selection is not None:
                if selection.backend.state is BackendState.SERVING or not can_wait:
                    return selection
            elif best_usable(rivals, call.requirements.limits) is not None:
                raise call.last_error or errors.Unavailable("no other node can serve the request")
            elif _lacks_capacity(call, selector):
                await self._back_off(call)
                continue
            elif call.failures and call.last_error is not None:
                raise call.last_error
            elif not can_wait:
                raise errors.Unavailable(
                    f"no backend is available for {call.rpc.name}: {self.describe_backends()}"
                )
            await self._monitor.wait_for_update(connect_deadline - now)

    async def _back_off(self, call: ClientCall) -> None:
        """Wait briefly, then let the call return to the backends that were overloaded.

        Raises:
            TooManyRequests: The wait would exceed `busy_timeout` or the deadline.
        """
        now = time.monotonic()
        if call.busy_since is None:
            call.busy_since = now
        backoff = random.uniform(*_BUSY_BACKOFF_RANGE_SECONDS)
        if now + backoff > min(call.busy_since + self._options.busy_timeout, call.deadline):
            if Failure.BUSY not in call.failures.values():
                self._observer.fallback_rejected(call.rpc)
            cause = None if call.last_error is None else call.last_error.__cause__
            raise errors.TooManyRequests from cause
        await asyncio.sleep(backoff)
        call.failures = {
            address: failure
            for address, failure in call.failures.items()
            if failure is not Failure.BUSY
        }

    # Attempts

    def _start_attempt(self, call: ClientCall, selection: Selection) -> Attempt:
        address = selection.backend.address
        call.attempted.append(address)
        attempt = Attempt(call, selection, self._monitor.channel(address), self._observer)
        traffic = self._traffic[address]
        traffic.in_flight += 1
        if selection.is_fallback:
            traffic.fallbacks += 1
        traffic.breaker.record_start(time.monotonic())
        self._in_flight[attempt] = traffic
        return attempt

    def _record_response(self, attempt: Attempt) -> None:
        """Credit the backend that responded, and charge those that failed the same call."""
        self._throttle.record_success()
        self._in_flight[attempt].breaker.record_success()
        for address, failure in attempt.call.failures.items():
            backend = self._monitor.topology.backends.get(address)
            if backend is None or failure is not Failure.BACKEND:
                continue
            if self._traffic[address].breaker.record_failure(time.monotonic()):
                log.warning("backend ejected after repeated failures", extra=log_fields(backend))
                self._observer.ejected(address, backend.role)

    def _handle_failure(
        self, attempt: Attempt, failure: Failure, error: errors.MetastoreError
    ) -> None:
        """Record a failed attempt, and raise `error` unless the call may be retried."""
        call = attempt.call
        address = attempt.backend.address
        call.last_error = error
        if failure is Failure.UNSENT:
            self._monitor.check_connection(address)
        else:
            call.failures[address] = failure
        if failure is Failure.REQUEST:
            # An error such as NotFound is a valid response from a working backend.
            self._record_response(attempt)

        decision = decide_retry(
            failure,
            call.failures.values(),
            is_read=call.rpc.is_read,
            time_left=call.deadline - time.monotonic(),
            is_throttled=call.is_throttled,
        )
        if decision is RetryDecision.FAIL:
            raise error
        if decision is RetryDecision.OTHER_BACKEND:
            self._observer.retried(call.rpc)

    # Topology updates

    def _on_topology_update(self, previous: Topology, current: Topology) -> None:
        self._traffic = {
            address: self._traffic.get(address) or BackendTraffic() for address in current.backends
        }
        for address, backend in current.backends.items():
            old = previous.backends.get(address)
            if backend.state is BackendState.SERVING and old and old.state is not backend.state:
                self._traffic[address].breaker = CircuitBreaker()
            if backend.is_connected and _may_be_stalled(backend):
                self._reroute_reads(backend)

    def _reroute_reads(self, backend: Backend) -> None:
        """Abandon the uncommitted reads on a stalled backend if there is a usable alternative."""
        for attempt in list(self._in_flight):
            call = attempt.call
            if attempt.backend.address != backend.address or attempt.is_committed:
                continue
            needed = backend.restricted_to(call.requirements.databases)
            has_data = needed.has_database or (needed.has_cache and call.requirements.allows_cache)
            if not call.rpc.is_read or (has_data and backend.problem is None):
                continue
            if self._has_alternative(call, backend.address):
                attempt.abandon()

    def _has_alternative(self, call: ClientCall, address: str) -> bool:
        selector = self.selector()
        failures = {**call.failures, address: Failure.CONNECTION}
        selection = selector.select(call.requirements, failures)
        if selection is not None and not _may_be_stalled(selection.backend):
            return True
        candidates = [*call.get_rivals(), *selector.candidates(call.requirements, failures)]
        requirements = call.requirements
        return requirements.allows_replica and bool(best_usable(candidates, requirements.limits))


def _lacks_capacity(call: ClientCall, selector: BackendSelector) -> bool:
    """Return whether a call is blocked by overload, which may soon pass."""
    if Failure.BUSY in call.failures.values():
        return True
    return call.requirements.allows_replica and not selector.allows_fallback


def _may_be_stalled(backend: Backend) -> bool:
    """Return whether a node, or its database, fails its probe. A draining node is not stalled."""
    return backend.problem is not None or not backend.has_database
