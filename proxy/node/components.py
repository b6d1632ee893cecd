"""Assembles a node's components according to its role.

| Role         | Database   | Cache      | Client            |
|--------------|------------|------------|-------------------|
| Primary node | read-write | no         | no                |
| Replica node | read-only  | if enabled | if it can forward |
| Router       | no         | no         | yes               |
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from proxy.cache import CacheOptions
from proxy.cache.unused_files import UnusedFileFinder
from proxy.client import ClientOptions, MetastoreClient
from proxy.config import NodeConfig
from proxy.gossip import Membership
from proxy.gossip.discovery import MembershipDiscovery
from proxy.roles import Role
from proxy.routing.primary_database import PrimaryDatabase
from proxy.status.traffic import TrafficHistory
from proxy.telemetry.metrics import Metrics
from proxy.tls import TlsFiles, TlsServer
from proxy.upstream import Upstream
from proxy.upstream.union_check import UnionCheck

ChangeCallback: TypeAlias = Callable[[], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Components:
    """A node's components. Those that its role or configuration does not need are None or empty."""

    metrics: Metrics
    traffic: TrafficHistory
    membership: Membership
    grpc_tls: TlsFiles | None
    rest_tls: TlsFiles | None
    client: MetastoreClient | None
    upstreams: Sequence[Upstream]
    unused_files: UnusedFileFinder | None
    union_check: UnionCheck | None

    @property
    def tls_files(self) -> dict[str, TlsFiles]:
        """The certificates in use, by port name."""
        ports = {"grpc": self.grpc_tls, "rest": self.rest_tls}
        return {port: files for port, files in ports.items() if files is not None}


def create_components(config: NodeConfig, on_change: ChangeCallback) -> Components:
    """Create a node's components without starting them.

    Args:
        on_change: Called when the state of the database or of a backend may have changed.
    """
    metrics = Metrics(config.role, config.metrics_labels)
    membership = Membership(config)
    grpc_tls = None
    if config.grpc.tls is not None:
        grpc_tls = TlsFiles(config.grpc.tls, "grpc.tls", TlsServer.GRPC)
    rest_tls = None
    if config.rest_tls is not None:
        rest_tls = TlsFiles(config.rest_tls, "rest.tls", TlsServer.HTTP)
    client = None
    if config.forwards_requests:
        client = MetastoreClient(
            primaries=config.proxy.primary,
            replicas=config.proxy.replicas,
            allow_writes=config.role is Role.ROUTER,
            options=ClientOptions.from_config(config),
            observer=metrics.routing,
            backend_source=MembershipDiscovery(membership) if config.discovers_backends else None,
            tls=grpc_tls,
            on_change=on_change,
        )
    cache_options = CacheOptions.from_config(config, max(1, len(config.databases)))

    def get_primary() -> PrimaryDatabase:
        if client is None or config.proxy.search_only:
            return PrimaryDatabase()
        return client.primary_database

    upstreams = [
        Upstream(
            config,
            name,
            settings,
            metrics=metrics,
            cache_options=cache_options,
            on_change=on_change,
            on_heartbeat=membership.record_heartbeat,
            get_primary=get_primary,
        )
        for name, settings in config.databases.items()
    ]
    unused_files = None
    union_check = None
    if config.proxy.databases:
        uris = [upstream.database.uri for upstream in upstreams]
        unused_files = UnusedFileFinder(cache_options.data_dir, uris)
        union_check = UnionCheck(upstreams)
    return Components(
        metrics=metrics,
        traffic=TrafficHistory(metrics, time.monotonic(), config),
        membership=membership,
        grpc_tls=grpc_tls,
        rest_tls=rest_tls,
        client=client,
        upstreams=upstreams,
        unused_files=unused_files,
        union_check=union_check,
    )
