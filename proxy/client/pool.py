"""The pool: the backends of a client, what is known of them, and the calls in flight there.

All that changes while a client is open is kept here. What follows from it is decided by the pure
functions of `proxy.routing`.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Final

from proxy import errors
from proxy.client.attempt import Attempt
from proxy.client.call import Call
from proxy.client.discovery import Discovery
from proxy.client.endpoint import Endpoint
from proxy.client.failures import AttemptError
from proxy.client.options import ClientOptions
from proxy.routing.backends import (
    Backend,
    BackendRole,
    BackendState,
    BackendStatus,
    Eligibility,
)
from proxy.routing.circuit_breaker import CircuitBreaker
from proxy.routing.consistency import parse_lsn
from proxy.routing.freshness import Freshness, LagSource
from proxy.routing.replication import PrimaryHistory, ReplicationReport, merge_reports
from proxy.routing.requirements import Session
from proxy.routing.retries import PROBE_INTERVAL, Failure, Next, Progress, after, count_failed
from proxy.routing.selection import (
    Route,
    RoutingPolicy,
    Selection,
    describe,
    eligibility,
    select,
)
from proxy.telemetry.calls import ClientObserver, current_call
from proxy.tls import TlsFiles

log = logging.getLogger(__name__)

# A client is idle so many seconds after its last call, and then asks its backends this seldom.
_IDLE_AFTER: Final = 2.0
_IDLE_INTERVAL: Final = 30.0
# The status page warns of a lag above this (seconds), also without a bound.
_LARGE_LAG: Final = 10.0
# Seconds between two requests for the members, and until a failed name or task is tried again.
_CLUSTER_INTERVAL: Final = 1.0
_RETRY_INTERVAL: Final = 0.5
# How often (seconds) the TLS files are checked for a change, and how long a new connection has.
_TLS_INTERVAL: Final = 1.0
_TLS_TIMEOUT: Final = 5.0
# The shortest and the longest pause (seconds) before a read returns to backends that were too busy.
_PAUSES: Final = (0.05, 0.2)
_CONNECTED: Final = (BackendState.SERVING, BackendState.NOT_SERVING)


class BackendPool:
    """Keeps a connection to each backend that `discovery` knows, and lends them to calls.

    `on_change` is called after each change of a backend. It is None when nobody watches them.
    """

    def __init__(
        self,
        discovery: Discovery,
        options: ClientOptions,
        tls: TlsFiles | None,
        observer: ClientObserver,
        on_change: Callable[[], None] | None,
    ) -> None:
        self.is_open = False
        self.session = Session()
        # Without a replica to wait for, primaries serve all reads.
        self.policy = RoutingPolicy(
            options.availability_zone or "",
            options.serve_stale,
            options.fallback_concurrency if discovery.has_replicas else None,
        )
        self._discovery = discovery
        self._options = options
        self._tls = tls
        self._owns_tls = False
        self._observer = observer
        self._endpoints: dict[str, Endpoint] = {}
        self._attempts: set[Attempt] = set()
        self.history = PrimaryHistory()
        self._changed = asyncio.Event()
        # When the backends were last asked out of turn.
        self._refreshed_at = 0.0
        # When a read may be repeated again while every backend fails reads; 0 while they do not.
        self._probe_at = 0.0
        self._on_change = on_change
        # An idle client that is watched asks often enough for replicas not to look too old.
        watched_interval = min(options.max_lag or _LARGE_LAG, _LARGE_LAG) / 4
        self._idle_interval = _IDLE_INTERVAL if on_change is None else watched_interval
        # Whether the heartbeat proves this node's database fresh, without positions of a primary.
        self._has_heartbeat = False
        self._last_call_at = 0.0
        self._is_idle = False
        self._hurried = asyncio.Event()
        # Tasks that repeat some work, and tasks that close a connection once its calls have ended.
        self._workers: list[asyncio.Task[None]] = []
        self._leaving: set[asyncio.Task[None]] = set()

    # Life cycle

    async def open(self) -> None:
        """Find the backends, and give them `settle_timeout` seconds to answer. Idempotent."""
        if self.is_open:
            return
        self.is_open = True
        self._last_call_at = time.monotonic()
        try:
            if self._tls is not None:
                await self._open_tls(self._tls)
            await self._discovery.open(self._update_members)
            self._update_members()
            if self._discovery.has_names:
                self._repeat(self._resolve_names)
            if self._discovery.asks_nodes:
                self._repeat(self._ask_nodes)
            await self._settle(lambda: self._discovery.is_complete and not self._are_new())
        except BaseException:
            await self.close(0.0)
            raise

    async def close(self, timeout: float) -> None:
        """Give calls in flight `timeout` seconds, then cancel them. Idempotent."""
        self.is_open = False
        workers, self._workers = self._workers, []
        for worker in workers:
            worker.cancel()
        await asyncio.gather(*workers, return_exceptions=True)
        await self._discovery.close()
        for endpoint in self._all():
            self._leave(endpoint, timeout)
        self._endpoints.clear()
        self._notify()
        if self._leaving:
            await asyncio.wait(self._leaving, timeout=timeout)
            # Backends that left before were given more time.
            for attempt in tuple(self._attempts):
                attempt.abandon()
            await asyncio.gather(*self._leaving)

    # Work in the background: often while calls are made, else seldom

    def _repeat(self, work: Callable[[], Awaitable[float | None]]) -> None:
        """Run `work` again and again until `close`. It returns the seconds until its next run."""

        async def run() -> None:
            while True:
                try:
                    interval = await work()
                except Exception:
                    # A defect must not end the work unseen.
                    log.exception("work of the client failed and is repeated")
                    interval = _RETRY_INTERVAL
                await self._sleep(interval or self._options.freshness_interval, self._idle_interval)

        self._workers.append(asyncio.create_task(run(), name="metastore-client work"))

    async def wait_for_turn(self, role: BackendRole) -> None:
        """Wait until the position of a backend is to be asked for again."""
        # Also an answer without a position ends the wait of `refresh`.
        self._wake()
        is_needless = role is BackendRole.PRIMARY and self._has_heartbeat
        idle_interval = _IDLE_INTERVAL if is_needless else self._idle_interval
        await self._sleep(self._options.freshness_interval, idle_interval)

    async def _sleep(self, interval: float, idle_interval: float) -> None:
        """Wait `interval` seconds; an idle client waits at least `idle_interval` seconds."""
        if time.monotonic() - self._last_call_at > _IDLE_AFTER and not self._attempts:
            self._is_idle = True
            interval = max(interval, idle_interval)
        with suppress(TimeoutError):
            # Drawn at random, so that clients do not ask together.
            async with asyncio.timeout(interval * random.uniform(0.8, 1.2)):  # noqa: S311
                await self._hurried.wait()

    def _hurry(self) -> None:
        """End every `_sleep` now."""
        self._is_idle = False
        self._hurried.set()
        self._hurried.clear()

    # Members

    async def _resolve_names(self) -> float:
        await self._discovery.resolve_names()
        self._update_members()
        return _RETRY_INTERVAL if self._discovery.problems else self._options.resolve_interval

    async def _ask_nodes(self) -> float:
        while self._are_new() and not any(one.makes_reports for one in self._all()):
            await self._changed.wait()
        await self._discovery.ask_nodes(self._all())
        self._update_members()
        return _CLUSTER_INTERVAL

    def _update_members(self) -> None:
        """Connect to the backends that are new, and leave those that are gone."""
        if not self.is_open:
            return
        members = self._discovery.members(self._all())
        for address, endpoint in tuple(self._endpoints.items()):
            old, new = endpoint.member, members.get(address)
            if not new or new.role is not old.role or new.authority not in (None, old.authority):
                del self._endpoints[address]
                self._leave(endpoint, self._options.drain_timeout)
                _log_change(endpoint, "gone")
        for address, member in members.items():
            if address not in self._endpoints:
                self._endpoints[address] = Endpoint(address, member, self._options, self._tls, self)
                _log_change(self._endpoints[address], "new")
        if any(member.role is BackendRole.REPLICA for member in members.values()):
            self.policy = replace(self.policy, max_fallbacks=self._options.fallback_concurrency)
        self._notify()

    def _leave(self, endpoint: Endpoint, timeout: float) -> None:
        """Close a connection in the background, once its calls have ended."""
        endpoint.is_closed = True
        task = asyncio.create_task(endpoint.close(timeout), name="metastore-client closing")
        self._leaving.add(task)
        task.add_done_callback(self._leaving.discard)

    # TLS

    async def _open_tls(self, tls: TlsFiles) -> None:
        # A node watches its files itself.
        self._owns_tls = self._owns_tls or tls.generation == 0
        if self._owns_tls:
            await asyncio.to_thread(tls.load)
            self._repeat(tls.watch)

        async def renew() -> float:
            """Connect anew when the files have changed: a channel keeps its first certificates."""
            for endpoint in self._all():
                if endpoint.tls_generation != tls.generation:
                    await self._renew(endpoint)
            return _TLS_INTERVAL

        self._repeat(renew)

    async def _renew(self, old: Endpoint) -> None:
        """Replace a connection once the new one is made; until then calls go by the old one."""
        unused = new = Endpoint(old.address, old.member, self._options, self._tls, self)
        try:
            await self.wait_until(lambda: new.state is not BackendState.CONNECTING, _TLS_TIMEOUT)
            is_current = self._endpoints.get(old.address) is old
            if is_current and (new.state in _CONNECTED or old.state not in _CONNECTED):
                self._endpoints[old.address], unused = new, old
                self._notify()
        finally:
            self._leave(unused, self._options.drain_timeout)
        if is_current and unused is new:
            log.warning(
                "backend not reached with the new TLS files, the old connection stays in use",
                extra=_named(old, reason=new.problem),
            )

    # State

    def _all(self) -> tuple[Endpoint, ...]:
        return tuple(self._endpoints.values())

    def _are_new(self, roles: Iterable[BackendRole] = BackendRole) -> bool:
        """Return whether a backend of these roles is still connecting for the first time."""
        return any(b.state is BackendState.CONNECTING and b.role in roles for b in self._all())

    def set_state(self, endpoint: Endpoint, state: BackendState, problem: str = "") -> None:
        """Record the state of a backend, and the problem that explains it."""
        if endpoint.is_closed:
            return
        # A primary's node has its callers wait for a database that is away.
        may_hang = bool(problem) or endpoint.role is BackendRole.PRIMARY
        if may_hang and state is BackendState.NOT_SERVING:
            self._move_reads(endpoint)
        if (endpoint.state, endpoint.problem) == (state, problem):
            return
        if endpoint.state is not state:
            endpoint.state = state
            if state is BackendState.SERVING:
                endpoint.breaker = CircuitBreaker()
            elif state is BackendState.DOWN:
                if endpoint.role is BackendRole.REPLICA:
                    endpoint.report = endpoint.replayed = endpoint.freshness = None
                    endpoint.is_foreign = False
                # Another address may have taken its place.
                self._hurry()
            _log_change(endpoint, state.value, problem)
        endpoint.problem = problem
        self._notify()

    def record(self, endpoint: Endpoint, report: ReplicationReport) -> None:
        """Record what a backend reports of its database."""
        trusted = [each for each in self._all() if not each.is_foreign]
        replacements = self.history.replacements
        endpoint.report = merge_reports(endpoint.report, report)
        backends = self._endpoints.values()
        if endpoint.role is BackendRole.PRIMARY:
            reports = [b.report for b in backends if b.report and b.role is BackendRole.PRIMARY]
            self.history = self.history.observe(endpoint.report, reports)
        for backend in {endpoint, *backends}:
            if backend.report is not None:
                backend.is_foreign = self.history.is_foreign(backend.report)
                if backend.role is not BackendRole.PRIMARY:
                    backend.replayed = self.history.replayed_lsn(backend.report)
                    backend.freshness = self.history.freshness(backend.report)
        if replacements != self.history.replacements:
            self.session.forget()
        for found in (each for each in trusted if each.is_foreign):
            log.error("backend refused: it serves another cluster's database", extra=_named(found))
        self._wake()

    def judge(self, report: ReplicationReport) -> Freshness | None:
        """Return how fresh this node's own database is, by its report and those of primaries."""
        own, had_heartbeat = report.freshness, self._has_heartbeat
        self._has_heartbeat = False
        if own is not None and own.source is LagSource.HEARTBEAT:
            self._has_heartbeat = own.lag(report.received_at) < self._idle_interval
        if had_heartbeat and not self._has_heartbeat:
            self._hurry()
        return self.history.freshness(report)

    def _notify(self) -> None:
        self._wake()
        try:
            if self._on_change is not None:
                self._on_change()
        except Exception:
            log.exception("the listener of a client failed")

    def _wake(self) -> None:
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    async def wait_until(self, condition: Callable[[], bool], timeout: float) -> None:
        """Wait until the backends meet a condition, for `timeout` seconds at most."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while not condition():
                    await self._changed.wait()

    async def wait_for_status(
        self, condition: Callable[[tuple[BackendStatus, ...]], bool], timeout: float
    ) -> tuple[BackendStatus, ...]:
        """Return the backends once they meet a condition. The client is not idle meanwhile."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while self.is_open:
                    if condition(backends := self.status()):
                        return backends
                    self._last_call_at = time.monotonic()
                    if self._is_idle:
                        self._hurry()
                        self._refreshed_at = self._last_call_at
                    await self._changed.wait()
                raise closed()
        raise errors.Unavailable(f"not ready after {timeout:g} s: {self.describe()}")

    async def _settle(self, condition: Callable[[], bool]) -> None:
        await self.wait_until(condition, self._options.settle_timeout)

    async def wait_for_primaries(self) -> None:
        """Give primaries that were just discovered `settle_timeout` seconds to answer."""
        await self._settle(lambda: not self._are_new([BackendRole.PRIMARY]))

    async def refresh(self) -> None:
        """Ask the backends for their positions now, and wait for the answers."""
        self._hurry()
        self._refreshed_at = time.monotonic()
        await self._settle(self._is_refreshed)

    def _is_refreshed(self) -> bool:
        return not any(
            endpoint.state is BackendState.SERVING
            and endpoint.report is not None
            and endpoint.asked_at < self._refreshed_at
            for endpoint in self._all()
        )

    def status(self) -> tuple[BackendStatus, ...]:
        """Return all backends as they are now, primaries first."""
        now, max_lag = time.monotonic(), self._options.max_lag
        endpoints = sorted(self._all(), key=lambda one: (one.role.value, one.address))
        return tuple(describe(endpoint, max_lag, now) for endpoint in endpoints)

    def primary(self) -> BackendStatus | None:
        """Return the node that takes writes now, also behind a router; None when it is unknown."""
        for address, node in self._discovery.behind_router.items():
            if node.role is BackendRole.PRIMARY:
                return BackendStatus(
                    address,
                    node.role,
                    BackendState.SERVING,
                    Eligibility.ELIGIBLE,
                    node.node_id,
                    node.zone,
                )
        primaries = [one for one in self.status() if one.role is BackendRole.PRIMARY]
        return next((one for one in primaries if one.reason == Eligibility.ELIGIBLE), None)

    def describe(self) -> str:
        """Return what keeps each backend from serving, on one line."""
        status = self.status()
        backends = [
            f"{one.role.value} " * (one.role is not BackendRole.UNKNOWN)
            + f"{one.address}: {one.problem or one.reason.replace(Eligibility.ELIGIBLE, 'serving')}"
            for one in status
        ]
        names = [f"{name}: {problem}" for name, problem in self._discovery.problems.items()]
        if not any(
            one.role is BackendRole.PRIMARY and one.reason != Eligibility.STANDBY for one in status
        ):
            names.insert(0, f"no primary is known: {self._discovery.why_no_primary}")
        return "; ".join((*names, *backends))

    # Calls

    async def send(self, call: Call) -> Attempt:
        """Try one backend after the other until one begins to answer, and return that attempt.

        The caller releases the attempt after the last message. Raises the last attempt's error when
        no retry may follow.
        """
        await self._start(call)
        try:
            return await self._try_backends(call)
        except errors.MetastoreError:
            if count_failed(call.failures.values()) > 1:
                self._probe_at = time.monotonic() + PROBE_INTERVAL
            raise
        finally:
            if record := current_call.get():
                record.attempts += len(call.tried)

    async def _start(self, call: Call) -> None:
        self._last_call_at = now = call.started
        if self._probe_at:
            call.is_single = now < self._probe_at
            if not call.is_single:
                self._probe_at = now + PROBE_INTERVAL
        # An idle client does not know how old the replicas' data is. The first call asks, and the
        # calls right after it wait for the same answers.
        if self._is_idle:
            await self.refresh()
        elif now - self._refreshed_at < self._options.settle_timeout:
            await self._settle(self._is_refreshed)

    async def _try_backends(self, call: Call) -> Attempt:
        while True:
            endpoint, route = await self._wait_for_backend(call)
            attempt = Attempt(call, endpoint, route, self._observer)
            self._attempts.add(attempt)
            endpoint.in_flight += 1
            endpoint.fallbacks += route is Route.FALLBACK
            if endpoint.breaker.open_until:
                endpoint.breaker.call_started(time.monotonic())
            try:
                await attempt.begin(self._options.hold_bytes)
                self._count_answer(call, endpoint)
                return attempt
            except AttemptError as error:
                self._prepare_next(call, endpoint, error)
                reason = eligibility(endpoint, call.requirements, time.monotonic())
                if route is Route.REPLICA and reason == Eligibility.TOO_OLD:
                    # Its data passed the bound during the call. It may still give a stale answer.
                    call.failures.pop(endpoint, None)
            finally:
                if attempt.is_complete or not attempt.has_begun:
                    self.release(attempt)

    async def _wait_for_backend(self, call: Call) -> Selection[Endpoint]:
        """Return a backend that the call may use, as soon as one serves.

        - While every backend is too busy the call returns to them after pauses, for `busy_timeout`
          seconds.
        - While none serves it waits, until `connect_timeout` seconds after its start. Then a
          primary that is connected but not ready gets it, as it may say why it is not.
        """
        while True:
            if not self.is_open:
                raise closed()
            now = time.monotonic()
            if now >= call.deadline:
                raise call.timed_out()
            selection = select(self._all(), call.requirements, call.failures, self.policy, now)
            patience = min(call.started + self._options.connect_timeout, call.deadline) - now
            if selection is not None:
                if selection.backend.state is BackendState.SERVING or patience <= 0:
                    return selection
            elif self._is_busy(call):
                await self._pause(call)
                continue
            if patience > 0 and (selection is not None or not call.failures):
                await self.wait_until(self._changed.is_set, patience)
            elif call.error is not None and call.failures:
                raise call.error
            else:
                raise errors.Unavailable(
                    f"no backend can take {call.rpc.name} now: {self.describe()}"
                )

    def release(self, attempt: Attempt) -> None:
        """Take an attempt out of flight, and cancel what is left of its call. Idempotent."""
        if attempt not in self._attempts:
            return
        self._attempts.remove(attempt)
        attempt.endpoint.in_flight -= 1
        attempt.endpoint.fallbacks -= attempt.route is Route.FALLBACK
        attempt.end()
        if attempt.has_begun and attempt.call.in_session:
            # The position comes at the end of an answer, so that of a partial answer is unknown.
            lsn = attempt.info.lsn if attempt.is_complete else None
            self.session.record(
                None if lsn is None else parse_lsn(lsn),
                by_primary=attempt.info.route in (Route.PRIMARY, Route.FALLBACK),
                called_at=attempt.call.started,
                now=time.monotonic(),
            )

    def _count_answer(self, call: Call, endpoint: Endpoint) -> None:
        """Count a success for a backend, and failures for those that could not answer the call."""
        self._probe_at = 0.0
        endpoint.breaker.succeeded()
        for backend, failure in call.failures.items():
            if failure is Failure.BACKEND and backend.breaker.failed(time.monotonic()):
                log.warning("backend ejected: too many calls failed", extra=_named(backend))
                self._observer.ejected(backend.address, backend.role)

    def _prepare_next(self, call: Call, endpoint: Endpoint, error: AttemptError) -> None:
        """Return when another attempt may follow, else raise the error."""
        call.error = error.error
        if error.failure is not Failure.UNSENT:
            call.failures[endpoint] = error.failure
        elif not endpoint.is_connected:
            self.set_state(endpoint, BackendState.DOWN, "the connection was lost")
        if error.failure is Failure.REQUEST:
            # The backend answered, if only with an error.
            self._count_answer(call, endpoint)
        time_left = call.deadline - time.monotonic()
        progress = Progress(call.rpc.is_read, call.failures.values(), time_left, call.is_single)
        following = after(error.failure, progress)
        if following is Next.ELSEWHERE:
            self._observer.retried(call.rpc)
        elif following is Next.RAISE:
            raise error.error

    def _move_reads(self, endpoint: Endpoint) -> None:
        """Abandon the reads at a backend that may hang, if another backend can take them."""
        now = time.monotonic()
        for attempt in tuple(self._attempts):
            call = attempt.call
            if attempt.endpoint is endpoint and call.rpc.is_read and not attempt.has_begun:
                failures = {**call.failures, endpoint: Failure.LOST}
                other = select(self._all(), call.requirements, failures, self.policy, now)
                if other is not None and other.backend.state is BackendState.SERVING:
                    attempt.abandon()

    # The limit of reads at primaries

    @property
    def fallbacks(self) -> int:
        """Reads in flight at primaries in place of replicas."""
        return sum(endpoint.fallbacks for endpoint in self._endpoints.values())

    def _is_busy(self, call: Call) -> bool:
        """Return whether a call only lacks room, which it may find later."""
        is_full = call.requirements.allows_replica and not self.policy.has_room(self._all())
        return is_full or Failure.BUSY in call.failures.values()

    async def _pause(self, call: Call) -> None:
        """Let some time pass, then allow the backends again that were too busy for the call."""
        now = time.monotonic()
        call.busy_since = call.busy_since or now
        # Drawn at random, so that calls that were refused together do not return together.
        pause = random.uniform(*_PAUSES)  # noqa: S311
        if now + pause > min(call.busy_since + self._options.busy_timeout, call.deadline):
            if Failure.BUSY not in call.failures.values():
                self._observer.fallback_rejected(call.rpc)
            raise errors.TooManyRequests from (call.error and call.error.__cause__)
        await asyncio.sleep(pause)
        call.failures = {one: why for one, why in call.failures.items() if why is not Failure.BUSY}


def closed() -> errors.Unavailable:
    """Return the error of a client that is not open."""
    return errors.Unavailable("the client is closed: call `open` or use it in `async with`")


def _named(backend: Backend, **more: str) -> dict[str, str]:
    """Return the fields of a log line about a backend."""
    return {"backend": backend.address, "backend_role": backend.role.value, **more}


def _log_change(backend: Backend, state: str, problem: str = "") -> None:
    log.info("backend changed", extra=_named(backend, state=state, reason=problem))
