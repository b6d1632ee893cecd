"""Describes a node and its cluster when somebody asks, and every few seconds for the curves."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple, Protocol, TypeAlias

from msgspec.structs import replace

from proxy import __version__
from proxy.cache import Cache
from proxy.client import MetastoreClient
from proxy.config import NodeConfig, render
from proxy.gossip import Membership, MemberStatus, MemberView
from proxy.postgres import Database
from proxy.redaction import redact
from proxy.replication.monitor import DatabaseMonitor
from proxy.roles import Role
from proxy.routing.backends import BackendRole, BackendStatus
from proxy.routing.readiness import FRESH, Readiness
from proxy.status.diagnostics import REASONS, SETTLING, find_problems, judge_lag, summarize
from proxy.status.model import (
    ERROR,
    OTHER,
    PRIMARY,
    REPLICA,
    ROUTER,
    Condition,
    Finding,
    NodeStatus,
    RouteStatus,
    RoutingLimits,
    Status,
    decode_findings,
    encode_findings,
    format_duration,
)
from proxy.telemetry.metrics import Metrics, RequestCounts
from proxy.tls import TlsFiles

log = logging.getLogger(__name__)

# Seconds between two samples, and how many are kept: three minutes.
INTERVAL: Final = 5.0
SAMPLES: Final = 36
# A current rate is an average over at least so many seconds.
_RATE_TIME: Final = 3.0
# Nodes and findings that a status has at most, and the length of a text that others choose.
MAX_NODES: Final = 100
MAX_FINDINGS: Final = 50
MAX_TEXT: Final = 600

SERVED: Final = "served"
_KINDS: Final = (PRIMARY, REPLICA, ROUTER, OTHER)
_ROUTES: Final = ("replica", "primary", "fallback", "stale")
_CONDITIONS: Final = {
    "database_connected": "Connected to the database",
    "schema_complete": "Schema is complete",
    "data_fresh": "Data is fresh enough",
    "backend_serves": "Another node takes calls",
}


class StatusSource(Protocol):
    """The parts of a node; None for those that it does not have. `started` is in Unix seconds."""

    config: NodeConfig
    readiness: Readiness
    metrics: Metrics
    membership: Membership
    client: MetastoreClient | None
    database: Database | None
    monitor: DatabaseMonitor | None
    cache: Cache | None
    grpc_tls: TlsFiles | None
    rest_tls: TlsFiles | None
    started: float

    @property
    def lag(self) -> float | None: ...


# All calls and those that failed, since the start or per second, by route and backend's address.
Calls: TypeAlias = Mapping[str, Sequence[float]]


class Sample(NamedTuple):
    """Figures at one moment. `lags` are by the name of a replica's node."""

    time: float
    calls: Calls
    lags: Mapping[str, float | None]

    def rates_since(self, earlier: Sample) -> Calls:
        """Return the calls per second between an earlier sample and this one."""
        seconds, rates = max(self.time - earlier.time, 1e-3), {}
        for key, counts in self.calls.items():
            pairs = zip(counts, earlier.calls.get(key, (0, 0)), strict=True)
            rates[key] = [round((new - old) / seconds, 2) for new, old in pairs]
        return rates


class StatusPage:
    """Describes a node. What it was like in the last three minutes comes from samples."""

    def __init__(self, node: StatusSource) -> None:
        self._node = node
        self._config = render(node.config)
        self._has_worked = False
        self._samples: deque[Sample] = deque(maxlen=SAMPLES)
        # The rates between each two samples.
        self._history: deque[Calls] = deque(maxlen=SAMPLES - 1)
        # By name of the node: its reason, and since when. By ID of a finding: since when it holds.
        self._reasons: dict[str, tuple[str, float]] = {}
        self._findings: dict[str, float] = {}

    async def run(self) -> None:
        """Take a sample every few seconds, until cancelled."""
        while True:
            try:
                self.sample(time.time())
            # A defect here must not end a node that serves.
            except Exception:
                log.exception("cannot record the status of the node")
            await asyncio.sleep(INTERVAL)

    def sample(self, now: float) -> None:
        """Keep the figures at `now`, in Unix seconds."""
        status = self.record(now)
        lags = {node.name: node.lag for node in status.nodes if node.kind == REPLICA}
        sample = Sample(now, self._count_calls(), lags)
        if self._samples:
            self._history.append(sample.rates_since(self._samples[-1]))
        self._samples.append(sample)

    async def read(self) -> Status:
        """Return the status now, once the backends have told how old their data is."""
        return self.record(time.time())

    def record(self, now: float) -> Status:
        """Return the status at `now`, and publish what this node finds wrong."""
        node, config, readiness = self._node, self._node.config, self._node.readiness
        conditions = dict(readiness.conditions)
        if readiness.why_stale:
            # The node is ready all the same: it answers when no other node does.
            conditions[FRESH] = readiness.why_stale
        # Data that is too old was served before.
        is_usable = not any(why for name, why in conditions.items() if name != FRESH)
        self._has_worked |= is_usable
        rates = self._rates(now)
        nodes = [self._judge(one, now) for one in self._nodes(rates)]
        nodes.sort(key=lambda one: (_KINDS.index(one.kind), one.name))
        self._reasons = {one.name: (one.reason, one.since) for one in nodes}
        client, stale = node.client, config.proxy.serve_stale
        limits = RoutingLimits(client.fallbacks, client.fallback_limit, stale) if client else None
        status = Status(
            cluster_id=config.cluster_id,
            node_id=config.node_id,
            role=config.role.value,
            version=__version__,
            time=round(now, 3),
            started=round(node.started, 3),
            is_ready=readiness.is_ready,
            is_draining=readiness.is_draining,
            searches_only=config.proxy.search_only,
            conditions=[
                Condition(_CONDITIONS.get(name, name), self._clean(problem))
                for name, problem in conditions.items()
            ],
            nodes=nodes[:MAX_NODES],
            nodes_left_out=max(0, len(nodes) - MAX_NODES),
            routes=[self._describe_route(one, rates) for one in (*_ROUTES, SERVED) if one in rates],
            limits=limits,
            members=node.membership.member_counts if config.proxy.gossip else None,
            max_lag=config.proxy.max_lag,
            alone=self._clean(node.membership.why_alone),
            searcher_fallback=self._clean(node.membership.fallback_reason),
            copy=self._clean(_describe_copy(node.cache)),
            serves_copy=readiness.serves_copy,
            config=self._config,
        )
        findings = self._add_findings_of_others(self._publish_findings(status, now))
        status = replace(status, findings=findings)
        return replace(status, summary=summarize(status))

    def _publish_findings(self, status: Status, now: float) -> Sequence[Finding]:
        """Return what this node finds wrong, and tell the others."""
        node, readiness = self._node, self._node.readiness
        of_config = {f"config-{number}": text for number, text in enumerate(node.config.warnings)}
        own = {name: self._clean(why) for name, why in {**readiness.warnings, **of_config}.items()}
        of_cluster = map(self._clean, node.membership.warnings)
        found = find_problems(status, own, of_cluster, has_worked=self._has_worked)
        self._findings = {one.id: self._findings.get(one.id, now) for one in found}
        found = [replace(one, since=round(self._findings[one.id], 3)) for one in found]
        # Nodes that start and end have troubles that nobody needs to know.
        is_settled = now - node.started >= SETTLING and not readiness.is_draining
        node.membership.publish_findings(encode_findings(found) if is_settled else "")
        return found

    def _add_findings_of_others(self, own: Sequence[Finding]) -> Sequence[Finding]:
        """Return all findings of the cluster, errors first.

        Of what several nodes find the own counts, and of a node's troubles what it says itself.
        """
        found = {one.id: one for one in own}
        view = self._node.membership.view
        for member in view.members if view else ():
            for one in () if member.is_self else decode_findings(member.findings):
                if one.id not in found or one.id.startswith(f"node/{member.node_id}/"):
                    text, advice = self._clean(one.text), self._clean(one.advice)
                    found[one.id] = replace(one, text=text, advice=advice)
        return sorted(found.values(), key=lambda one: one.severity != ERROR)[:MAX_FINDINGS]

    # Figures

    def _count_calls(self) -> Calls:
        metrics, client = self._node.metrics, self._node.client
        counts = {route: metrics.routing.routes[route] for route in _ROUTES if client}
        # Each call that a router takes shows on one of its routes.
        if self._node.config.role is not Role.ROUTER:
            counts[SERVED] = metrics.received
        for backend in client.backends() if client else ():
            by_role = metrics.routing.backends
            counts[backend.address] = by_role.get((backend.address, backend.role), RequestCounts())
        return {key: (count.total, count.failed) for key, count in counts.items()}

    def _rates(self, now: float) -> Calls:
        """Return calls and failed calls per second, over the last seconds."""
        current = Sample(now, self._count_calls(), {})
        earlier = (one for one in reversed(self._samples) if now - one.time >= _RATE_TIME)
        return current.rates_since(next(earlier, current))

    def _describe_route(self, route: str, rates: Calls) -> RouteStatus:
        calls, failed = rates[route]
        return RouteStatus(route, calls, failed, [past[route][0] for past in self._history])

    # Nodes

    def _judge(self, node: NodeStatus, now: float) -> NodeStatus:
        """Return a node with what follows from its lag, and from what it was like before."""
        before, since = self._reasons.get(node.name, ("", now))
        reason = judge_lag(node, self._node.config.proxy.max_lag, before, now - since)
        takes_writes = reason == "eligible" and node.kind == PRIMARY
        return replace(
            node,
            reason=reason,
            state="takes writes" if takes_writes else REASONS[reason].state,
            level=REASONS[reason].level,
            since=round(since if reason == before else now, 3),
            lag_history=[one.lags[node.name] for one in self._samples if node.name in one.lags],
        )

    def _nodes(self, rates: Calls) -> Iterator[NodeStatus]:
        """Yield the members of the cluster and the backends, each node once."""
        backends = self._node.client.backends() if self._node.client else ()
        by_address = {one.address: one for one in backends}
        addresses = {one.node_id: one.address for one in backends}
        view = self._node.membership.view
        for member in view.members if view else ():
            node = self._describe_member(member)
            address = node.grpc_address
            if address not in by_address:
                address = addresses.get(member.node_id, "")
            backend = by_address.pop(address, None)
            yield node if backend is None else self._as_backend(node, backend, rates)
        for backend in by_address.values():
            name = self._clean(backend.node_id) or backend.address
            node = NodeStatus(name, OTHER, "unknown", zone=self._clean(backend.zone))
            yield self._as_backend(node, backend, rates)

    def _as_backend(self, node: NodeStatus, backend: BackendStatus, rates: Calls) -> NodeStatus:
        """Add what the routing client knows. Gossip knows best who a node is, the client how."""
        kind = PRIMARY if backend.role is BackendRole.PRIMARY else REPLICA
        was_stopped = node.reason in {"stopped", "not_ready"} and backend.reason == "down"
        return replace(
            node,
            kind=kind if node.kind == OTHER else node.kind,
            reason="stopped" if was_stopped else backend.reason,
            detail=self._clean(backend.problem or ""),
            is_backend=True,
            calls_per_second=rates[backend.address][0],
            in_flight=backend.in_flight,
            lag=backend.lag and round(backend.lag, 3),
            lag_is_coarse=False,
            grpc_address=backend.address,
        )

    def _describe_member(self, member: MemberView) -> NodeStatus:
        node = NodeStatus(
            name=self._clean(member.node_id),
            kind=_kind_of(member),
            reason="stopped" if member.status is MemberStatus.LEFT else member.status.value,
            is_self=member.is_self,
            lag=member.lag if member.is_ready else None,
            lag_is_coarse=True,
            version=self._clean(member.version or ""),
            zone=self._clean(member.availability_zone or ""),
            services=", ".join(sorted(member.services)),
            grpc_address=member.grpc_address or "",
            rest_address=member.rest_address or "",
            gossip_address=member.gossip_address,
        )
        return self._describe_self(node) if member.is_self else node

    def _describe_self(self, node: NodeStatus) -> NodeStatus:
        """Return the node itself, of which more is known than gossip says."""
        readiness, lag = self._node.readiness, self._node.lag
        reason = "ready" if readiness.is_ready else "not_ready"
        reason = "draining" if readiness.is_draining else reason
        return replace(node, reason=reason, lag=lag and round(lag, 3), lag_is_coarse=False)

    def _clean(self, text: str) -> str:
        """Return a text that others chose without secrets and control characters, and bounded."""
        text = redact(text, self._node.config.secrets)
        if len(text) > MAX_TEXT:
            text = f"{text[:MAX_TEXT]}..."
        return "".join(one if one.isprintable() else "\N{REPLACEMENT CHARACTER}" for one in text)


def _kind_of(member: MemberView) -> str:
    if member.is_primary or member.role is Role.METASTORE:
        return PRIMARY
    if member.is_replica or member.role is Role.READ_REPLICA:
        return REPLICA
    return ROUTER if member.role is Role.ROUTER else OTHER


def _describe_copy(copy: Cache | None) -> str:
    if copy is None:
        return ""
    if copy.status.lag(time.monotonic()) is None:
        return f"none, as {copy.status.problem}" if copy.status.problem else "its age is not known"
    age = format_duration(copy.status.lag(time.monotonic()) or 0)
    return f"{copy.status.split_count:,} splits, {age} old"
