"""Request rates over the last few minutes, derived from periodic samples of the counters."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Final
from urllib.parse import unquote

from proxy.config import NodeConfig
from proxy.gossip.reports import sanitize_name
from proxy.problems import Problem, ProblemCode
from proxy.roles import Role
from proxy.routing.consistency import Route
from proxy.status.model import BusyKey, RouteStatus
from proxy.telemetry.metrics import Metrics

SAMPLE_INTERVAL_SECONDS: Final = 5.0
# Three minutes of samples.
HISTORY_LENGTH: Final = 36
MAX_BUSIEST_KEYS: Final = 8

_RECEIVED: Final = "received"
_LOCAL: Final = "local"
_STALE: Final = Route.STALE.value
_FORWARDED_ROUTES: Final = (Route.REPLICA.value, Route.PRIMARY.value, Route.FALLBACK.value)
# The busiest keys and the hit ratio cover the last minute.
_RECENT_INTERVALS: Final = 12
_KEYS_PER_SAMPLE: Final = 64
_MIN_RATE_WINDOW_SECONDS: Final = 3.0
_FAILURES_PER_SECOND_THRESHOLD: Final = 0.1
# Every change to a gossip key is sent to the whole cluster, so smaller changes are ignored.
_COARSE_RATE_TOLERANCE: Final = 0.2


@dataclass(frozen=True, slots=True)
class _Counters:
    """Cumulative counts at one time. Requests are keyed by route and by backend address."""

    time: float
    requests: Counter[str]
    failures: Counter[str]
    cache_hits: int
    cache_misses: int

    def request_rate(self, key: str, earlier: _Counters) -> float:
        return _rate(self.requests[key] - earlier.requests[key], self.time - earlier.time)

    def failure_rate(self, key: str, earlier: _Counters) -> float:
        return _rate(self.failures[key] - earlier.failures[key], self.time - earlier.time)


class TrafficHistory:
    """A node's recent traffic, in bounded memory. Times are monotonic seconds.

    Attributes:
        coarse_request_rate: The sampled request rate, updated only when it changes noticeably.
        problem: Set if requests were failing during the last sampling interval.
    """

    def __init__(self, metrics: Metrics, now: float, config: NodeConfig) -> None:
        """Start the history with a first sample.

        Args:
            now: The time at which the history starts.
            config: Determines which routes the node has.
        """
        self.coarse_request_rate = 0.0
        self.problem: Problem | None = None
        self._metrics = metrics
        self._forwards = config.forwards_requests
        self._routes = [_RECEIVED]
        if config.role is Role.READ_REPLICA:
            self._routes.append(_LOCAL)
        self._routes.append(_STALE)
        if self._forwards:
            self._routes += _FORWARDED_ROUTES
        self._samples = deque([self._read_counters(now)], maxlen=HISTORY_LENGTH + 1)
        self._indexes: deque[Counter[str]] = deque(maxlen=_RECENT_INTERVALS)
        self._callers: deque[Counter[str]] = deque(maxlen=_RECENT_INTERVALS)

    def sample(self, now: float) -> None:
        """Record the counters. Call this every `SAMPLE_INTERVAL_SECONDS`."""
        previous = self._samples[-1]
        current = self._read_counters(now)
        self._samples.append(current)

        self._indexes.append(_most_frequent(self._metrics.indexes.drain()))
        hosts: Counter[str] = Counter()
        for peer, count in self._metrics.callers.drain().items():
            hosts[_peer_host(peer)] += count
        self._callers.append(_most_frequent(hosts))

        rate = current.request_rate(_RECEIVED, previous)
        if abs(rate - self.coarse_request_rate) > _COARSE_RATE_TOLERANCE * rate:
            self.coarse_request_rate = rate

        failing = []
        for route in self._routes:
            failure_rate = current.failure_rate(route, previous)
            if failure_rate >= _FAILURES_PER_SECOND_THRESHOLD:
                failing.append(f"{failure_rate:.1f} failures per second ({route})")
        self.problem = None
        if failing:
            self.problem = Problem(ProblemCode.REQUESTS_FAILING, ", ".join(failing))

    def request_rate(self, now: float) -> float:
        """Return the current rate of all requests to this node."""
        return self._read_counters(now).request_rate(_RECEIVED, self._baseline(now))

    def forwarded_rate(self, address: str, now: float) -> float:
        """Return the current rate of requests from this node to a backend."""
        return self._read_counters(now).request_rate(address, self._baseline(now))

    def routes(self, now: float) -> list[RouteStatus]:
        """Return the current rates and the history of each route."""
        current = self._read_counters(now)
        baseline = self._baseline(now)
        return [
            RouteStatus(
                route=route,
                request_rate=current.request_rate(route, baseline),
                failure_rate=current.failure_rate(route, baseline),
                history=[end.request_rate(route, start) for start, end in pairwise(self._samples)],
            )
            for route in self._routes
        ]

    def hit_ratio(self, now: float) -> float | None:
        """Return the last minute's cache hit ratio, or None without cacheable requests."""
        current = self._read_counters(now)
        start = self._minute_ago()
        hits = current.cache_hits - start.cache_hits
        total = hits + current.cache_misses - start.cache_misses
        return hits / total if total else None

    def busiest_indexes(self) -> list[BusyKey]:
        """Return the most requested indexes of the last minute."""
        return self._busiest(self._indexes)

    def busiest_callers(self) -> list[BusyKey]:
        """Return the hosts that sent the most requests in the last minute."""
        return self._busiest(self._callers)

    def _busiest(self, intervals: deque[Counter[str]]) -> list[BusyKey]:
        seconds = self._samples[-1].time - self._minute_ago().time
        totals = sum(intervals, Counter[str]())
        return [
            BusyKey(sanitize_name(key), _rate(count, seconds))
            for key, count in totals.most_common(MAX_BUSIEST_KEYS)
        ]

    def _minute_ago(self) -> _Counters:
        return self._samples[max(0, len(self._samples) - 1 - _RECENT_INTERVALS)]

    def _baseline(self, now: float) -> _Counters:
        """Return the newest sample that is old enough to give a stable rate."""
        for sample in reversed(self._samples):
            if now - sample.time >= _MIN_RATE_WINDOW_SECONDS:
                return sample
        return self._samples[0]

    def _read_counters(self, now: float) -> _Counters:
        metrics = self._metrics
        sources = [(_RECEIVED, metrics.received)]
        if self._forwards:
            routing = metrics.routing
            sources += [(route, routing.routes[route]) for route in _FORWARDED_ROUTES]
            sources += [(address, counts) for (address, _), counts in routing.backends.items()]
        requests = Counter({_LOCAL: metrics.local_responses, _STALE: metrics.stale_responses})
        failures: Counter[str] = Counter()
        for key, counts in sources:
            requests[key] += counts.total
            failures[key] += counts.failed
        misses = sum(metrics.cache_misses.values())
        return _Counters(now, requests, failures, metrics.cache_hits, misses)


def _rate(count: int, seconds: float) -> float:
    # The count is negative if a backend's counters were reset because it left and rejoined.
    if count <= 0 or seconds <= 0:
        return 0.0
    return round(count / seconds, 2)


def _most_frequent(counts: Mapping[str, int]) -> Counter[str]:
    return Counter(dict(Counter(counts).most_common(_KEYS_PER_SAMPLE)))


def _peer_host(peer: str) -> str:
    """Extract the host from a gRPC peer name.

    >>> _peer_host("ipv4:10.0.0.7:41234"), _peer_host("ipv6:%5B::1%5D:41234")
    ('10.0.0.7', '::1')
    """
    address = unquote(peer).removeprefix("ipv4:").removeprefix("ipv6:")
    return address.rsplit(":", 1)[0].strip("[]")
