"""Descriptions of backends, the nodes that a client routes calls to."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from typing import Protocol, TypeAlias

from proxy.routing.circuit_breaker import CircuitBreaker
from proxy.routing.freshness import Freshness, lag_seconds
from proxy.routing.replication import ReplicationReport


class BackendRole(Enum):
    """The role of a backend. One configured without a role is `UNKNOWN` until its first poll."""

    PRIMARY = "primary"
    REPLICA = "replica"
    ROUTER = "router"
    UNKNOWN = "unknown"


class BackendState(Enum):
    """The connectivity and health of a backend.

    Attributes:
        CONNECTING: The first connection attempt is in progress.
        SERVING: The backend is healthy and responsive.
        NOT_SERVING: The backend is connected, but unhealthy or unresponsive.
        DOWN: There is no connection. The client keeps trying to reconnect.
    """

    CONNECTING = "connecting"
    SERVING = "serving"
    NOT_SERVING = "not_serving"
    DOWN = "down"


class Eligibility(StrEnum):
    """Whether a backend can serve a call and, if not, why. The values are metric labels.

    Attributes:
        ELIGIBLE: The backend can serve the call.
        CONNECTING: See `BackendState`.
        NOT_SERVING: See `BackendState`.
        DOWN: See `BackendState`.
        FOREIGN: Its database belongs to a different cluster.
        EJECTED: Its circuit breaker is open.
        UNKNOWN_LAG: The call depends on a lag or WAL position that is unknown.
        TOO_OLD: Its lag exceeds the limit.
        STANDBY: It is a primary node whose database is in recovery.
        BEHIND: It has not replayed the WAL position that the call requires.
    """

    ELIGIBLE = auto()
    CONNECTING = auto()
    NOT_SERVING = auto()
    DOWN = auto()
    FOREIGN = auto()
    EJECTED = auto()
    UNKNOWN_LAG = auto()
    TOO_OLD = auto()
    STANDBY = auto()
    BEHIND = auto()


@dataclass(frozen=True, slots=True)
class DiscoveredBackend:
    """What is known about a backend before connecting to it.

    Attributes:
        role: The configured or advertised role.
        authority: The DNS name and port that resolved to this backend, for TLS verification.
        node_id: The node ID, or empty if unknown.
        zone: The availability zone, or empty if unknown.
    """

    role: BackendRole
    authority: str | None = None
    node_id: str = ""
    zone: str = ""


BackendsListener: TypeAlias = Callable[[Mapping[str, DiscoveredBackend]], None]


class BackendSource(Protocol):
    """A source of dynamically discovered backends, such as gossip."""

    @property
    def no_primary_reason(self) -> str:
        """The explanation to include in errors when the source provides no primary."""

    async def open(self, listener: BackendsListener, /) -> None:
        """Start passing all backends, keyed by address, to `listener` whenever they change."""

    async def close(self) -> None:
        """Stop notifying the listener. Idempotent."""


@dataclass(frozen=True, slots=True)
class Backend:
    """An immutable description of one backend.

    The last three attributes depend on the primary's reports, so the topology fills them in.

    Attributes:
        address: The gRPC address, which also identifies the backend.
        role: The configured, advertised or reported role.
        node_id: The node ID, or empty if unknown.
        zone: The availability zone, or empty if unknown.
        state: Connectivity and health.
        problem: Why the backend is unreachable or unresponsive, for display.
        has_proxy_service: Whether it implements `ProxyService`. Quickwit's nodes do not.
        has_database: Whether it could reach its database when last polled. Assumed for
            Quickwit's nodes, which cannot be polled.
        tables_locked: Whether a table lock blocks its database, so that only its cache can serve.
        report: Its latest replication report, if any.
        is_foreign: Whether its database belongs to a different cluster than the primary's.
        replayed_lsn: A replica's WAL position, if it is comparable with the primary's.
        freshness: The freshness of a replica's data, if known.
    """

    address: str
    role: BackendRole
    node_id: str = ""
    zone: str = ""
    state: BackendState = BackendState.CONNECTING
    problem: str | None = None
    has_proxy_service: bool = False
    has_database: bool = False
    tables_locked: bool = False
    report: ReplicationReport | None = None
    is_foreign: bool = False
    replayed_lsn: int | None = None
    freshness: Freshness | None = None

    @property
    def is_connected(self) -> bool:
        """Whether a connection is established, regardless of health."""
        return self.state in (BackendState.SERVING, BackendState.NOT_SERVING)

    @property
    def timeline(self) -> int:
        """The database's timeline, which increases with every promotion, or 0 if unknown."""
        return 0 if self.report is None else self.report.timeline

    def lag(self, now: float) -> float | None:
        """Return an upper bound on a replica's lag in seconds, or None if it is unknown."""
        return lag_seconds(self.freshness, now)


@dataclass(slots=True)
class BackendTraffic:
    """One client's traffic to a backend. Unlike `Backend`, this changes with every call.

    Attributes:
        in_flight: Calls in progress.
        fallbacks: Reads sent to a primary in place of a replica that are awaiting a response.
        breaker: Tracks recent failures.
    """

    in_flight: int = 0
    fallbacks: int = 0
    breaker: CircuitBreaker = field(default_factory=CircuitBreaker)


@dataclass(frozen=True, slots=True)
class BackendStatus:
    """A snapshot of a backend, for applications, health checks, metrics and the status page.

    Attributes:
        address: The gRPC address.
        role: The backend's role.
        state: Connectivity and health.
        eligibility: Whether it can serve reads under the client's `max_lag` and, if not, why.
        node_id: The node ID, or empty if unknown.
        zone: The availability zone, or empty if unknown.
        lag: An upper bound on a replica's lag in seconds, if known.
        lsn: The last reported WAL position, if any.
        in_flight: This client's calls in progress.
        problem: Why the backend is unreachable or unresponsive, for display.
        has_database: Whether it could reach its database when last polled.
        tables_locked: Whether a table lock blocks its database, so that only its cache can serve.
    """

    address: str
    role: BackendRole
    state: BackendState
    eligibility: Eligibility
    node_id: str = ""
    zone: str = ""
    lag: float | None = None
    lsn: int | None = None
    in_flight: int = 0
    problem: str | None = None
    has_database: bool = True
    tables_locked: bool = False

    @property
    def is_serving(self) -> bool:
        """Whether the backend is healthy and responsive."""
        return self.state is BackendState.SERVING
