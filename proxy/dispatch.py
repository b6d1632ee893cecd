"""The loop that serves a call, in a replica node, a router and the routing client alike.

    candidates = everything that could serve this call: cache, database, peers
    until one has sent its first message:
        rank the candidates that have not failed, and try the best

A replica node's gRPC handler (`proxy.upstream.replica_handler`) runs it over the node's own data
and its peers, and a router or client (`proxy.client.executor`) over its backends. The candidates
and their ranking come from two pure functions, `list_candidates` and `best_candidates`. See "The
routing rule" in `docs/internals/routing.md`.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final, Generic, Protocol, TypeVar, cast

from proxy import errors
from proxy.routing.backends import NO_PEERS, Peers
from proxy.routing.ranking import (
    Candidate,
    CandidateKey,
    CandidateKind,
    Condition,
    best_candidates,
    best_usable,
)
from proxy.routing.requirements import Requirements, is_cacheable
from proxy.routing.retries import AttemptError, Failure
from proxy.rpcs import Rpc
from proxy.state.candidates import is_stalled, list_candidates, list_relays
from proxy.state.upstream_report import UpstreamReport

# After this long without a response, a read moves to this node's cache, and counts as a timeout of
# the node that it was sent to. Quickwit gives up after 10 s.
SLOW_READ_SECONDS: Final = 3.0
# A searcher makes only six calls at a time, so even reads this slow can queue until they time out.
MEASURE_SPEED_AFTER_SECONDS: Final = 0.5
# A request that causes errors must not run on every node of a large cluster.
MAX_ERRORS_PER_KIND: Final = 3
# A removed node is no longer polled, and an application's pings take a minute to time out.
_REMOVED_NODE_TIMEOUT_SECONDS: Final = 1.5
_CHECK_INTERVAL_SECONDS: Final = 0.1
# The backoff is random, so that calls that were rejected together do not return together.
_BACKOFF_RANGE_SECONDS: Final = (0.05, 0.2)

LocalT_co = TypeVar("LocalT_co", covariant=True)
PeerT_co = TypeVar("PeerT_co", covariant=True)


class LocalRead(Protocol[LocalT_co]):
    """One read's access to a node's own caches and databases."""

    @property
    def current_part(self) -> Candidate:
        """The cache or database that the latest attempt is waiting for, or has failed on."""

    def reports(self) -> Sequence[UpstreamReport]:
        """Return the current state of the databases that the read needs."""

    async def start(self, candidate: Candidate, fail_fast: Callable[[], bool]) -> LocalT_co:
        """Wait for a candidate's first message.

        Args:
            fail_fast: Returns whether to fail instead of waiting for an unreachable database.

        Raises:
            AttemptError: The attempt failed.
        """

    def measure_speed(self) -> None:
        """Have the monitor find out whether the database of `current_part` is slow in general."""

    def explain(self) -> errors.MetastoreError:
        """Return why the node's own data cannot serve the read, if no attempt has said so."""


class PeerCall(Protocol[PeerT_co]):
    """One call's access to other nodes. Times are monotonic seconds.

    Attributes:
        connect_deadline: Until when to wait for a node to connect and become healthy.
    """

    connect_deadline: float

    @property
    def busy_timeout(self) -> float:
        """How many seconds to wait while the nodes are overloaded. Read when the wait begins."""

    def peers(self) -> Peers:
        """Return the current state of the nodes. There are none while retries are throttled."""

    async def wait_in_queue(self, timeout: float) -> None:
        """Queue for a fallback slot, and wait until the candidates should be ranked again."""

    def leave_queue(self) -> None:
        """Give up the call's place in the queue, or a slot that it is not using. Idempotent."""

    async def start(self, candidate: Candidate, requirements: Requirements) -> PeerT_co:
        """Send the call to a node, and wait for the start of its response.

        Raises:
            AttemptError: The attempt failed.
        """

    def is_receiving(self, address: str) -> bool:
        """Return whether the current attempt's response is still arriving from `address`."""

    def explain(self) -> errors.MetastoreError:
        """Return why no node could be tried."""

    def explain_overload(self) -> errors.MetastoreError:
        """Return the error for a call whose wait for capacity has timed out."""

    def finish(self) -> None:
        """Leave the queue and record the outcome, once the response starts or the call fails."""


class Dispatch(Generic[LocalT_co, PeerT_co]):
    """One call's attempts. The candidate that responds first serves the whole call."""

    def __init__(
        self,
        rpc: Rpc,
        request: bytes,
        requirements: Requirements,
        *,
        local: LocalRead[LocalT_co] | None = None,
        local_error: errors.MetastoreError | None = None,
        prepare_remote: Callable[[], PeerCall[PeerT_co]] | None = None,
    ) -> None:
        """Prepare a call to this node's own data, to other nodes or to both.

        Args:
            request: The serialized request.
            local_error: Why a node that has data passes no `local`.
            prepare_remote: Called at most once, and not at all if a fresh cache serves the call.
        """
        self._rpc = rpc
        self._request = request
        self._requirements = requirements
        self._limits = requirements.ranking_limits
        self._local = local
        self._prepare_remote = prepare_remote
        self._remote: PeerCall[PeerT_co] | None = None
        self._databases = None if local is None else requirements.databases
        self._failures: dict[CandidateKey, Failure] = {}
        # The lags that candidates have reported when they rejected the call as stale.
        self._rejected_lags: dict[CandidateKey, float | None] = {}
        self._was_slow = False
        self._has_reconnected = False
        self._local_error = local_error
        self._peer_error: errors.MetastoreError | None = None
        self._busy_deadline: float | None = None
        # When to try the nodes again that have rejected the call as overloaded.
        self._retry_busy_at = math.inf

    async def run(self) -> LocalT_co | PeerT_co:
        """Return the first response that starts.

        Raises:
            MetastoreError: The request is at fault, a write has failed or no candidate is left.
        """
        try:
            while True:
                candidate = self._fresh_cache() or await self._select()
                if candidate.is_slow or self._was_slow:
                    candidate = self._own_cache() or candidate
                try:
                    if candidate.is_cache or not self._rpc.is_read:
                        return await self._start(candidate)
                    return await self._start_and_watch(candidate)
                except AttemptError as failed:
                    self._record_failure(self._part_of(candidate), failed.failure, failed.error)
        finally:
            if self._remote is not None:
                self._remote.finish()

    # Selecting a candidate

    def _fresh_cache(self) -> Candidate | None:
        """Return the cache if it is fresh. Nothing outranks it, so the peers are not examined."""
        if self._local is None:
            return None
        best = self._best_usable(self._candidates(NO_PEERS))
        if best is None or not best.is_cache:
            return None
        return best if self._limits.is_fresh(best.lag) else None

    def _own_cache(self) -> Candidate | None:
        """Return the cache for a slow read, however stale, unless the caller's limit forbids it.

        An expensive query would be just as slow on another node. Of several databases, those
        without a cache keep their parts of the read.
        """
        limits = self._requirements.limits
        own = self._candidates(NO_PEERS)
        caches = {part.name: part for part in own if part.is_cache and limits.admits(part.lag)}
        if not caches:
            return None
        return best_usable([caches.get(part.name, part) for part in own], limits, self._databases)

    async def _select(self) -> Candidate:
        """Return the best candidate. Before a last resort, wait briefly for a better one."""
        self._open_remote()
        while True:
            peers = self._peers()
            candidates = self._candidates(peers)
            best = best_candidates(candidates, self._limits, self._databases)
            if not (best and best[0].is_usable) and await self._wait(candidates, best):
                continue
            if not best and peers.is_application and self._forget_lost_connections():
                continue
            if not best:
                raise self._explain()
            if best[0].is_local:
                return best[0]
            address = peers.balance([candidate.name for candidate in best])
            return next(candidate for candidate in best if candidate.name == address)

    def _open_remote(self) -> None:
        """Prepare the call for other nodes, and find out whether their caches can serve it."""
        if self._remote is not None or self._prepare_remote is None:
            return
        self._remote = self._prepare_remote()
        if self._requirements.allows_cache and not is_cacheable(self._rpc, self._request):
            self._requirements = replace(self._requirements, allows_cache=False)

    def _reports(self) -> Sequence[UpstreamReport]:
        return () if self._local is None else self._local.reports()

    def _peers(self) -> Peers:
        return NO_PEERS if self._remote is None else self._remote.peers()

    def _candidates(self, peers: Peers) -> list[Candidate]:
        """List the candidates, and apply what earlier calls and attempts have shown."""
        now = time.monotonic()
        candidates = list_candidates(self._requirements, self._reports(), peers, now)
        if peers.is_application and self._rpc.is_read:
            candidates += list_relays(self._requirements, peers)
        for candidate in candidates:
            if not candidate.is_local:
                slow_reads = peers.traffic[candidate.name].slow_reads[self._rpc.name]
                candidate.is_slow = slow_reads.is_slow(now)
        if not self._failures and not self._rejected_lags:
            return candidates
        for candidate in candidates:
            if candidate.key in self._rejected_lags:
                candidate.has_rejected = True
                candidate.lag = self._rejected_lags[candidate.key]
        # The limit is for other nodes. Errors from three of this node's own databases must not
        # exclude a fourth, which the same read may need.
        error_counts = Counter(
            kind for (kind, _), failure in self._failures.items() if failure is Failure.BACKEND
        )
        return [
            candidate
            for candidate in candidates
            if candidate.key not in self._failures
            and (candidate.is_local or error_counts[candidate.kind] < MAX_ERRORS_PER_KIND)
        ]

    def _best_usable(self, candidates: Sequence[Candidate]) -> Candidate | None:
        return best_usable(candidates, self._limits, self._databases)

    async def _wait(self, candidates: Sequence[Candidate], best: Sequence[Candidate]) -> bool:
        """Wait if a node may soon have capacity or connect, and return whether it did.

        Raises:
            TooManyRequests: The wait for capacity is over.
        """
        if self._remote is None:
            return False
        is_full = any(candidate.condition is Condition.FULL for candidate in candidates)
        if is_full or self._retry_busy_at < math.inf:
            if await self._wait_for_capacity(self._remote, is_full=is_full):
                return True
            if best and best[0].condition is Condition.RESPONDING:
                return False
            # Any other last resort is known to be failing, and a searcher would retry its error.
            # This also skips two that might serve the read: a node with several databases of which
            # only one lags too far, and a router that is draining during a database outage.
            raise self._remote.explain_overload()

        # After a node has failed the call, the caller gets that error instead of waiting for other
        # nodes to connect. Two attempts of an application do not count, because it makes them while
        # the right node is still connecting: one on a seed that was asked to relay the read, and
        # one on a replica node whose lag had grown beyond the read's limit since its last poll.
        failed = [*self._failures]
        if not self._peers().is_application:
            failed += self._rejected_lags
        has_failed = any(kind is not CandidateKind.RELAY for kind, _ in failed)
        # A primary node that is restarting is worth waiting for, rather than trying it right away.
        may_improve = best[0].condition is Condition.NOT_SERVING if best else not has_failed
        time_left = self._remote.connect_deadline - time.monotonic()
        if not may_improve or time_left <= 0:
            return False
        self._remote.leave_queue()
        await asyncio.sleep(min(random.uniform(*_BACKOFF_RANGE_SECONDS), time_left))
        return True

    async def _wait_for_capacity(self, remote: PeerCall[PeerT_co], *, is_full: bool) -> bool:
        """Wait for a fallback slot or for an overloaded node, and return false if time is up."""
        now = time.monotonic()
        if self._busy_deadline is None:
            self._busy_deadline = now + remote.busy_timeout
        if is_full and now < self._busy_deadline:
            await remote.wait_in_queue(min(self._retry_busy_at, self._busy_deadline) - now)
        elif max(now, self._retry_busy_at) <= self._busy_deadline:
            remote.leave_queue()
            await asyncio.sleep(self._retry_busy_at - now)
        else:
            return False
        if time.monotonic() >= self._retry_busy_at:
            self._retry_busy_at = math.inf
            # This node's own database stays excluded, so that retries do not add to its overload.
            for (kind, name), failure in list(self._failures.items()):
                if failure is Failure.BUSY and kind > CandidateKind.DATABASE:
                    del self._failures[kind, name]
        return True

    def _forget_lost_connections(self) -> bool:
        """If the connection to a single address has failed, give that address a second chance.

        Behind a load balancer, a new connection to the same address leads to another node.

        Returns:
            Whether the address is a candidate again.
        """
        lost = [key for key, failure in self._failures.items() if failure is Failure.CONNECTION]
        if self._has_reconnected or len({address for _, address in lost}) != 1:
            return False
        self._has_reconnected = True
        for key in lost:
            del self._failures[key]
        return True

    def _explain(self) -> errors.MetastoreError:
        """Return the error of a call without candidates. A local error takes precedence."""
        if (error := self._local_error or self._peer_error) is not None:
            return error
        side = self._local or self._remote
        return errors.Unavailable("nothing can serve the call") if side is None else side.explain()

    # Trying it

    async def _start(self, candidate: Candidate) -> LocalT_co | PeerT_co:
        if self._remote is not None and candidate.kind is not CandidateKind.PRIMARY_NODE:
            self._remote.leave_queue()
        if self._remote is not None and not candidate.is_local:
            return await self._remote.start(candidate, self._requirements)
        local = cast("LocalRead[LocalT_co]", self._local)
        return await local.start(candidate, self._should_fail_fast)

    async def _start_and_watch(self, candidate: Candidate) -> LocalT_co | PeerT_co:
        """Start a read, and check periodically whether to abandon the attempt."""
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        timeout = asyncio.timeout(None)
        reason: AttemptError | None = None
        timer: asyncio.TimerHandle

        def check() -> None:
            nonlocal reason, timer
            elapsed = loop.time() - started_at
            may_be_slow = candidate.is_local and elapsed >= MEASURE_SPEED_AFTER_SECONDS
            if self._local is not None and may_be_slow and self._own_cache() is not None:
                self._local.measure_speed()
            reason = self._reason_to_abandon(self._part_of(candidate), elapsed)
            if reason is None:
                timer = loop.call_later(_CHECK_INTERVAL_SECONDS, check)
            else:
                timeout.reschedule(loop.time())

        timer = loop.call_later(_CHECK_INTERVAL_SECONDS, check)
        try:
            async with timeout:
                return await self._start(candidate)
        except TimeoutError:
            if reason is None:
                raise
            raise reason from None
        finally:
            timer.cancel()

    def _reason_to_abandon(self, part: Candidate, elapsed: float) -> AttemptError | None:
        """Decide whether to give up on an attempt that has been running for `elapsed` seconds."""
        if part.is_cache:
            return None
        peers = self._peers()
        if self._local is not None and part.is_local:
            # A failing database is no longer listed if the read was forwarded, or if it is one of
            # several. The read then fails even without an alternative: its sender can try another
            # node, and searches of the other databases do not queue behind it in the searcher.
            candidates = self._candidates(peers)
            current = next((other for other in candidates if other.key == part.key), None)
            is_stuck = current is not None and current.condition is Condition.FAILING
            if current is None or (is_stuck and self._has_alternative(part, peers)):
                return AttemptError(Failure.CONNECTION, self._local.explain())
        elif self._is_peer_stalled(part, peers, elapsed) and self._has_alternative(part, peers):
            message = f"{part.name} is unresponsive, or cannot use its database"
            return AttemptError(Failure.CONNECTION, errors.Unavailable(message))

        is_slow = elapsed >= SLOW_READ_SECONDS
        cache = self._own_cache() if is_slow and not self._was_slow else None
        # Of several databases, the slow one may have no cache. Restarting the read on the others'
        # caches would then only repeat the slow query.
        if cache is not None and all(other.key != part.key for other in cache.parts):
            subject = "the database" if part.is_local else part.name
            message = f"{subject} did not respond within {SLOW_READ_SECONDS:g} s"
            return AttemptError(Failure.SLOW, errors.Unavailable(message))
        return None

    def _has_alternative(self, part: Candidate, peers: Peers) -> bool:
        """Return whether another candidate could serve the read, now or after a wait in the queue.

        No slot is ever free while other reads are waiting, so a read that left its attempt only for
        a free slot would never leave in an overload. The price is that the read can be rejected
        although the node or database that it has left would have recovered.
        """
        candidates = self._candidates(peers.with_free_slot())
        others = [other for other in candidates if other.key != part.key]
        return self._best_usable(others) is not None

    def _is_peer_stalled(self, peer: Candidate, peers: Peers, elapsed: float) -> bool:
        if self._remote is not None and self._remote.is_receiving(peer.name):
            return False
        backend = peers.backends.get(peer.name)
        if backend is None and peers.is_application:
            return elapsed >= _REMOVED_NODE_TIMEOUT_SECONDS
        return is_stalled(backend, self._requirements)

    def _should_fail_fast(self) -> bool:
        """Return whether to fail the attempt instead of waiting for an unreachable database."""
        # The sender of a forwarded read has other candidates, which this node cannot see.
        if self._local is None or self._requirements.is_forwarded:
            return True
        return self._has_alternative(self._local.current_part, self._peers())

    def _part_of(self, candidate: Candidate) -> Candidate:
        """Return what an attempt is waiting for: a peer, or one cache or database of this node."""
        return self._local.current_part if self._local and candidate.is_local else candidate

    def _record_failure(
        self, part: Candidate, failure: Failure, error: errors.MetastoreError
    ) -> None:
        """Record a failed attempt for the next ranking, or raise its error if that is final."""
        if failure is Failure.UNSENT:
            # The request never left this process, so even a write can be sent again.
            return
        if failure in (Failure.REQUEST, Failure.DEADLINE) or not self._rpc.is_read:
            raise error from error.__cause__
        if part.is_local:
            self._local_error = error
        else:
            self._peer_error = error
            if failure is Failure.BUSY:
                self._retry_busy_at = time.monotonic() + random.uniform(*_BACKOFF_RANGE_SECONDS)

        # A node that rejects the read as stale may still have the newest data, so it is ranked
        # again by the lag that it reported. A second rejection is final, or this would never end.
        if failure is Failure.STALE and not part.has_rejected:
            self._rejected_lags[part.key] = error.lag
        elif failure is not Failure.SLOW:
            self._failures[part.key] = failure
        else:
            self._was_slow = True
