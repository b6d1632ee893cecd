"""A node whose status tests choose: the real parts, and what it knows of other nodes."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType, SimpleNamespace
from typing import Any

from msgspec.structs import replace

from proxy.config import NodeConfig
from proxy.gossip import ClusterView, MemberStatus, MemberView, view
from proxy.roles import Role
from proxy.routing.backends import BackendRole, BackendState, BackendStatus
from proxy.routing.readiness import Readiness
from proxy.status.model import NodeStatus, Status
from proxy.status.page import INTERVAL, StatusPage
from proxy.telemetry.metrics import Metrics

NOW = 1_800_000_000.0


def backend(name: str, reason: str = "eligible", **more: Any) -> BackendStatus:
    """Return a backend; one whose name begins with `primary` is one."""
    role = BackendRole.PRIMARY if name.startswith("primary") else BackendRole.REPLICA
    states = {state.value: state for state in BackendState}
    state = states.get(reason, BackendState.SERVING)
    return BackendStatus(f"{name}:1", role, state, reason, node_id=name, **more)


def member(
    name: str,
    role: Role,
    status: MemberStatus = MemberStatus.READY,
    *,
    lag: int = 0,
    keys: Mapping[str, str] = MappingProxyType({}),
    **more: Any,
) -> MemberView:
    """Return a member that runs this program."""
    published = {
        view.ROLE: role.value,
        view.VERSION: "0.1.0",
        view.ENABLED_SERVICES: role.value,
        view.REST_ADVERTISE_ADDR: "10.0.0.1:7280",
    }
    published |= keys
    if lag:
        published[view.LAG_AT_MOST] = str(lag)
    return MemberView(name, 1, "10.0.0.1:7280", status, 0.0, published, **more)


async def refresh() -> None:
    """Do nothing: backends are as a test says."""


class Source:
    """A node for `StatusPage`. `now` is its clock, and `record` lets a second pass."""

    def __init__(self, role: Role = Role.ROUTER, node_id: str = "me", **settings: Any) -> None:
        config = NodeConfig(role=role, node_id=node_id, cluster_id="cluster-a")
        self.config = replace(config, proxy=replace(config.proxy, **settings))
        self.readiness = Readiness()
        self.metrics = Metrics(role)
        self.published: list[str] = []
        self.client: Any = None
        self.lag: float | None = None
        self.monitor: Any = None
        self.database: Any = None
        self.cache: Any = None
        self.grpc_tls: Any = None
        self.rest_tls: Any = None
        self.membership: Any = SimpleNamespace(
            view=None,
            warnings=(),
            member_counts={"live": 1},
            why_alone="",
            fallback_reason="",
            publish_findings=self.published.append,
        )
        self.started = NOW - 7300.0
        self.now = NOW
        self.show(member(node_id, role, is_self=True))
        self.page = StatusPage(self)

    def show(self, *members: MemberView) -> None:
        """Have gossip know these members."""
        self.membership.view = ClusterView("cluster-a", members)

    def route(self, *backends: BackendStatus) -> None:
        """Have a routing client with these backends."""
        self.client = SimpleNamespace(
            backends=lambda: backends, refresh=refresh, fallbacks=0, fallback_limit=32
        )

    def record(self, seconds: int = 1) -> Status:
        """Let time pass, in which samples are taken, and return the status."""
        for _ in range(seconds):
            self.now += 1.0
            if self.now % INTERVAL == 0:
                self.page.sample(self.now)
        return self.page.record(self.now)


def find(status: Status, name: str) -> NodeStatus:
    """Return the node with this name."""
    (found,) = (node for node in status.nodes if node.name == name)
    return found
