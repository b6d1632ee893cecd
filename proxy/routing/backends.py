"""What is known of the nodes that calls are routed to. Pure data; times are monotonic seconds."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from typing import Protocol

from proxy.routing.circuit_breaker import CircuitBreaker
from proxy.routing.freshness import Freshness
from proxy.routing.replication import ReplicationReport


class BackendRole(Enum):
    """What a backend's database is. A router has none, and takes all calls.

    A backend that was named without a role is `UNKNOWN` until its node has answered.
    """

    PRIMARY = "primary"
    REPLICA = "replica"
    ROUTER = "router"
    UNKNOWN = "unknown"


class BackendState(Enum):
    """The state of the connection to a backend, and of its health as the backend reports it."""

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
    """A backend as discovery knows it. `authority` is the name that led to its address."""

    role: BackendRole
    authority: str | None = None
    node_id: str = ""
    zone: str = ""


BackendsListener = Callable[[Mapping[str, DiscoveredBackend]], None]


class BackendSource(Protocol):
    """Discovers backends, such as the members of a cluster.

    `problem` is the reason to give when no primary is known.
    """

    @property
    def problem(self) -> str: ...

    async def open(self, on_members: BackendsListener, /) -> None:
        """Call `on_members` with all backends by address, soon and after each change."""

    async def close(self) -> None:
        """Stop. Idempotent."""


@dataclass(eq=False)
class Backend:
    """What is known of one backend. Updated in place by the client, read by `select`.

    report        the last one; None when the backend makes none, as Quickwit's own nodes
    is_foreign    its database belongs to another cluster
    replayed      a replica's position, where it compares with the primary's
    freshness     of a replica's data; None is unknown
    fallbacks     calls in flight at a primary that a replica could have served
    """

    address: str
    role: BackendRole
    node_id: str = ""
    zone: str = ""
    state: BackendState = BackendState.CONNECTING
    problem: str = ""
    report: ReplicationReport | None = None
    is_foreign: bool = False
    replayed: int | None = None
    freshness: Freshness | None = None
    in_flight: int = 0
    fallbacks: int = 0
    breaker: CircuitBreaker = field(default_factory=CircuitBreaker)

    def lag(self, now: float) -> float | None:
        """Return the upper bound of the age of a replica's data in seconds; None when unknown."""
        return None if self.freshness is None else self.freshness.lag(now)


@dataclass(frozen=True, slots=True)
class BackendStatus:
    """A backend at one moment, for the status page, metrics and readiness.

    reason     `eligible` when the backend takes reads, else why not: `connecting`, `not_serving`,
               `down`, `foreign` (another cluster's database), `ejected`, `unknown_lag`, `too_old`,
               `standby` (a primary's node whose database is in recovery)
    lag        upper bound of the age of a replica's data in seconds; None when unknown
    lsn        the WAL position that the backend last reported; None when unknown
    problem    why the backend cannot be reached, for people; may be empty
    """

    address: str
    role: BackendRole
    state: BackendState
    reason: Eligibility
    node_id: str = ""
    zone: str = ""
    lag: float | None = None
    lsn: int | None = None
    in_flight: int = 0
    has_database: bool = True
    problem: str | None = None

    @property
    def is_serving(self) -> bool:
        """Whether the backend reports that it serves."""
        return self.state is BackendState.SERVING
