"""The gRPC and HTTP servers in front of a node's components."""

from __future__ import annotations

import msgspec

from proxy.config import NodeConfig
from proxy.node.components import Components
from proxy.node.state_tracker import StateTracker
from proxy.roles import Role
from proxy.rpcs import PROXY_SERVICE, SERVICE
from proxy.server.access import WriteGuard
from proxy.server.cluster_info import ClusterInfo
from proxy.server.cluster_service import CLUSTER_SERVICE, ClusterService
from proxy.server.forwarding_handler import ForwardingHandler
from proxy.server.grpc_server import GrpcServer
from proxy.server.metastore_service import MetastoreService
from proxy.server.proxy_service import ProxyService
from proxy.server.server_call import CallHandler
from proxy.status.gauges import NodeGauges
from proxy.status.http import HttpServer
from proxy.status.reporter import StatusReporter
from proxy.upstream import ReplicaHandler


class Servers:
    """A node's servers, with the services that take part in its lifecycle."""

    def __init__(self, config: NodeConfig, components: Components, tracker: StateTracker) -> None:
        """Create a node's servers without binding their ports."""
        self.status = StatusReporter(
            config,
            provider=tracker,
            membership=components.membership,
            metrics=components.metrics,
            traffic=components.traffic,
        )
        cluster_info = ClusterInfo(config, components.membership, components.client)
        handler = _create_handler(config, components, tracker)
        self.metastore_service = MetastoreService(config, handler, components.metrics, cluster_info)
        proxy_service = ProxyService(
            config,
            cluster_info,
            tracker.get_upstream_reports,
            {upstream.name: upstream.cache for upstream in components.upstreams if upstream.cache},
            get_state=tracker.get_state,
            write_guard=WriteGuard(config.proxy.allowed_writers, components.metrics),
            get_status_json=lambda: msgspec.json.encode(self.status.read()).decode(),
        )
        services = {
            SERVICE: self.metastore_service.method_handlers(),
            PROXY_SERVICE: proxy_service.method_handlers(),
        }
        if config.proxy.gossip:
            cluster_service = ClusterService(config, components.membership)
            services[CLUSTER_SERVICE] = cluster_service.method_handlers()
        self.grpc = GrpcServer(config, services, components.grpc_tls)
        gauges = NodeGauges(
            config=config,
            get_state=tracker.refresh,
            metrics=components.metrics,
            membership=components.membership,
            upstreams=components.upstreams,
            tls_files=components.tls_files,
        )
        components.metrics.register(gauges)
        self.http = HttpServer(
            config,
            get_state=tracker.refresh,
            probe_rollout=tracker.probe_rollout,
            get_status=self.status.read,
            metrics=components.metrics,
            tls=components.rest_tls,
        )


def _create_handler(
    config: NodeConfig, components: Components, tracker: StateTracker
) -> CallHandler:
    """Return the handler for the node's role."""
    forwarding = None
    if components.client is not None:
        forwarding = ForwardingHandler(config, components.client, components.membership)
    if forwarding is not None and config.role is Role.ROUTER:
        return forwarding
    if config.role is Role.METASTORE:
        return components.upstreams[0].database_handler
    return ReplicaHandler(config, components.upstreams, forwarding, tracker.get_state)
