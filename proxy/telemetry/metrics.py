"""The Prometheus series of a node; `series.json` lists them with their labels and meaning.

Calls are counted as they happen; `server/gauges.py` reads the others at each scrape. Names, types,
labels and buckets of `quickwit_*` are those of Quickwit's metastore nodes, so that its dashboards
keep working. A label has few values: RPCs, codes, words of an enumeration, and backends, whose
series go when they leave.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, cached_property
from importlib import resources
from typing import Final

import msgspec
from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    PlatformCollector,
    ProcessCollector,
    disable_created_metrics,
)
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from proxy import __version__
from proxy.errors import Code
from proxy.roles import Role
from proxy.routing.backends import BackendRole, BackendStatus
from proxy.rpcs import RPCS, Rpc
from proxy.telemetry.calls import ClientObserver

# The route of calls that a node takes itself, beside the routes of `ClientObserver`.
SERVED: Final = "served"
# The values of `BackendStatus.reason`.
REASONS: Final = (
    *("eligible", "connecting", "not_serving", "down", "foreign", "ejected"),
    *("unknown_lag", "too_old", "standby"),
)
MIGRATION_STATES: Final = ("applied", "pending", "failed", "unknown")

# Seconds between two measurements of the event loop, with and without calls.
_LOOP_INTERVAL, _IDLE_LOOP_INTERVAL = 1.0, 10.0
_STATUSES: Final = ("success", "error", "cancelled")
# Codes that say that a service is in trouble; the others are the caller's doing.
_FAILURES: Final = frozenset(
    {
        Code.UNKNOWN,
        Code.DEADLINE_EXCEEDED,
        Code.RESOURCE_EXHAUSTED,
        Code.INTERNAL,
        Code.UNAVAILABLE,
    }
)


class Series(msgspec.Struct, frozen=True):
    """An entry of `series.json`. `process_*` and `python_info` are the library's and not there."""

    type: str
    help: str
    labels: tuple[str, ...] = ()
    buckets: tuple[float, ...] = ()


SERIES: Final[Mapping[str, Series]] = msgspec.json.decode(
    (resources.files(__package__) / "series.json").read_bytes(), type=dict[str, Series]
)


@dataclass(slots=True)
class CallCount:
    """Calls that have ended since the start, by how they ended.

    `failed` are those that say that a service is in trouble, such as `UNAVAILABLE`. `ejections`
    count how often a backend was left alone because of them.
    """

    by_status: dict[str, int] = field(default_factory=lambda: dict.fromkeys(_STATUSES, 0))
    failed: int = 0
    ejections: int = 0

    @property
    def total(self) -> int:
        """All calls."""
        return sum(self.by_status.values())

    def add(self, code: Code) -> None:
        """Count a call."""
        self.by_status[_status(code)] += 1
        self.failed += code in _FAILURES


def _status(code: Code) -> str:
    return {Code.OK: "success", Code.CANCELLED: "cancelled"}.get(code, "error")


class Metrics:
    """All series of one node, in a registry of its own.

    `labels` are added to every sample that has no label of that name itself. `routes` counts calls
    by route. What nodes of this role do not have can be counted, and is not exported.
    """

    def __init__(self, role: Role, labels: Iterable[tuple[str, str]] = ()) -> None:
        # Quickwit has no `_created` series, and they double the size of a scrape.
        disable_created_metrics()
        self.routes: defaultdict[str, CallCount] = defaultdict(CallCount)
        self._constant_labels = dict(labels)
        self._call_labels = ("metastore", "metastore", "server", role.metastore_kind)
        self._registry = registry = CollectorRegistry()
        database = registry if role.has_database else None
        primary = registry if role is Role.METASTORE else None

        in_flight = _gauge("quickwit_grpc_requests_in_flight", registry)
        self._in_flight = {
            rpc.name: in_flight.labels(*self._call_labels, rpc.metric_name) for rpc in RPCS.values()
        }
        self._requests = _counter("quickwit_grpc_requests_total", registry)
        self._durations = _histogram("quickwit_grpc_request_duration_seconds", registry)
        self._shed = _counter("metastore_proxy_shed_requests_total", database)
        self._pool_wait = _histogram("metastore_proxy_pool_wait_seconds", database)
        self._call_series = cache(self._find_call_series)
        self._database_time = _counter("metastore_proxy_database_seconds_total", database)
        self._loop_lag = _histogram("metastore_proxy_event_loop_lag_seconds", registry)
        self._migrations = _gauge("metastore_proxy_migrations", database)
        self._deferred = _counter("quickwit_metastore_deferred_migrations_apply_total", primary)
        for result in ("success", "failure"):
            self._deferred.labels(result)
        _gauge("metastore_proxy_build_info", registry).labels(__version__, role.value).set(1)
        ProcessCollector(registry=registry)
        PlatformCollector(registry=registry)

    def register(self, collector: Collector) -> None:
        """Export more series, which are collected at each scrape."""
        self._registry.register(collector)

    def call_began(self, rpc: Rpc) -> None:
        """Count a call as in flight, until `call_ended`."""
        self._in_flight[rpc.name].inc()

    def call_ended(self, rpc: Rpc, code: Code, seconds: float) -> None:
        """Count the end of a call. `CANCELLED`: the caller gave up."""
        self._in_flight[rpc.name].dec()
        requests, durations = self._call_series(rpc.metric_name, code)
        requests.inc()
        durations.observe(seconds)
        self.routes[SERVED].add(code)

    def _find_call_series(self, rpc: str, code: Code) -> tuple[Counter, Histogram]:
        labels = (*self._call_labels, rpc, _status(code), code.name.lower())
        return self._requests.labels(*labels), self._durations.labels(*labels)

    def call_shed(self, rpc: Rpc) -> None:
        """Count a call that was refused before any work. `call_began` must not have counted it."""
        self._shed.labels(rpc.metric_name).inc()

    def pool_waited(self, seconds: float) -> None:
        """Count how long a call waited for a database connection."""
        self._pool_wait.observe(seconds)

    def database_used(self, rpc: Rpc, seconds: float) -> None:
        """Count how long a call had a database connection."""
        self._database_time.labels(rpc.metric_name).inc(seconds)

    def set_migrations(self, counts: Mapping[str, int]) -> None:
        """Export how many migrations are in each of `MIGRATION_STATES`."""
        for state in MIGRATION_STATES:
            self._migrations.labels(state).set(counts.get(state, 0))

    def deferred_migrations(self, *, succeeded: bool) -> None:
        """Count a run of the deferred migrations."""
        self._deferred.labels("success" if succeeded else "failure").inc()

    async def watch_event_loop(self) -> None:
        """Measure how late the event loop is, until cancelled: what keeps it busy delays calls."""
        interval, served = _LOOP_INTERVAL, self.routes[SERVED]
        while True:
            calls, due = served.total, time.monotonic() + interval
            await asyncio.sleep(interval)
            self._loop_lag.observe(max(0.0, time.monotonic() - due))
            interval = _LOOP_INTERVAL if served.total > calls else _IDLE_LOOP_INTERVAL

    @cached_property
    def routing(self) -> RoutingMetrics:
        """The observer for the node's routing client. Its series are exported from first use on."""
        return RoutingMetrics(self._registry, self.routes)

    async def render(self, accept: str = "") -> tuple[bytes, str]:
        """Return all series as an `Accept` header asks for them, and their content type."""
        families = list(self._registry.collect())
        if constant := self._constant_labels:
            for each in families:
                each.samples = [one._replace(labels=constant | one.labels) for one in each.samples]
        encode, content_type = choose_encoder(accept)
        # Writing a thousand samples takes some 20 ms: calls go on meanwhile.
        return await asyncio.to_thread(encode, _Collected(families)), content_type


class RoutingMetrics(ClientObserver):
    """Counts what a routing client does.

    `backends` counts attempts by backend. Their series begin at 0 when a backend joins, so that the
    first failure shows in a rate, and go when it leaves.
    """

    def __init__(self, registry: CollectorRegistry, routes: defaultdict[str, CallCount]) -> None:
        self.backends: defaultdict[tuple[str, BackendRole], CallCount] = defaultdict(CallCount)
        self._routes = routes
        self._routed = _counter("metastore_proxy_routed_calls_total", registry)
        self._stale = _counter("metastore_proxy_stale_answers_total", registry)
        self._retries = _counter("metastore_proxy_retries_total", registry)
        self._fallbacks_refused = _counter("metastore_proxy_fallbacks_refused_total", registry)
        self._resolve_failures = _counter("metastore_proxy_resolve_failures_total", registry)

    def attempt_ended(
        self, rpc: Rpc, address: str, role: BackendRole, *, route: str, code: Code
    ) -> None:
        """Count an attempt."""
        self._routed.labels(rpc.metric_name, route, role.value, code.name.lower()).inc()
        if code is Code.OK and route == "stale":
            self.answered_stale(rpc)
        self._routes[route].add(code)
        self.backends[address, role].add(code)

    def answered_stale(self, rpc: Rpc) -> None:
        """Count an answer with data over the bound, of a backend or of the node itself."""
        self._stale.labels(rpc.metric_name).inc()

    def retried(self, rpc: Rpc) -> None:
        """Count another attempt."""
        self._retries.labels(rpc.metric_name).inc()

    def fallback_refused(self, rpc: Rpc) -> None:
        """Count a read that found neither a replica nor room at a primary."""
        self._fallbacks_refused.labels(rpc.metric_name).inc()

    def ejected(self, address: str, role: BackendRole) -> None:
        """Count an ejection."""
        self.backends[address, role].ejections += 1

    def resolve_failed(self, name: str) -> None:
        """Count a failed look-up."""
        self._resolve_failures.inc()

    def collect(self, statuses: Iterable[BackendStatus]) -> Iterator[Metric]:
        """Return the series of the backends that there are now."""
        backends = {(one.address, one.role): one for one in statuses}
        for key in self.backends.keys() - backends:
            del self.backends[key]
        found = [((key[0], key[1].value), one, self.backends[key]) for key, one in backends.items()]
        calls = [
            ((*labels, status), number)
            for labels, _, count in found
            for status, number in count.by_status.items()
        ]
        reasons = [
            ((*labels, reason), one.reason == reason)
            for labels, one, _ in found
            for reason in REASONS
        ]
        # A primary's data is the newest there is.
        lags = [(labels, one.lag) for labels, one, _ in found if one.role is BackendRole.REPLICA]
        for name, samples in (
            ("calls_total", calls),
            ("ejections_total", [(labels, count.ejections) for labels, _, count in found]),
            ("eligibility", reasons),
            ("lag_seconds", lags),
            ("lsn_bytes", [(labels, one.lsn) for labels, one, _ in found]),
            ("calls_in_flight", [(labels, one.in_flight) for labels, one, _ in found]),
        ):
            yield family(f"metastore_proxy_backend_{name}", samples)


@dataclass(frozen=True)
class _Collected(Collector):
    """Families that were collected before."""

    families: Sequence[Metric]

    def collect(self) -> Sequence[Metric]:
        """Return them."""
        return self.families


def _counter(name: str, registry: CollectorRegistry | None) -> Counter:
    series = SERIES[name]
    return Counter(name, series.help, series.labels, registry=registry)


def _gauge(name: str, registry: CollectorRegistry | None) -> Gauge:
    series = SERIES[name]
    return Gauge(name, series.help, series.labels, registry=registry)


def _histogram(name: str, registry: CollectorRegistry | None) -> Histogram:
    series = SERIES[name]
    return Histogram(name, series.help, series.labels, buckets=series.buckets, registry=registry)


def family(name: str, samples: Iterable[tuple[tuple[str, ...], float | None]]) -> Metric:
    """Return a counter's or gauge's samples by the values of its labels; None becomes NaN."""
    series = SERIES[name]
    kind = CounterMetricFamily if series.type == "counter" else GaugeMetricFamily
    made = kind(name, series.help, labels=series.labels)
    for labels, value in samples:
        made.add_metric(labels, math.nan if value is None else float(value))
    return made


def single(name: str, value: float | None) -> Metric:
    return family(name, [((), value)])
