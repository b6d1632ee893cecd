"""Validation rules that involve more than one config key."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from proxy.config.model import DATABASE_URI_KEYS, NodeConfig
from proxy.config.values import ConfigError
from proxy.roles import Role

# When a heartbeat writer stops, another takes up to this many intervals to replace it.
HEARTBEAT_TAKEOVER_INTERVALS: Final = 3


@dataclass(frozen=True)
class Violation:
    """A broken rule.

    Attributes:
        keys: Paths of the keys that the rule depends on.
        message: What is wrong and how to fix it.
    """

    keys: set[str]
    message: str


def check_settings(config: NodeConfig) -> Iterator[Violation]:
    """Check the rules that apply to both nodes and command-line clients."""
    ports = [config.rest_listen_port, config.grpc_listen_port, config.health_listen_port]
    fixed_ports = [port for port in ports if port]
    if len(fixed_ports) > len(set(fixed_ports)) or config.grpc_listen_port > 65535:
        yield Violation(
            {"grpc_listen_port", "rest.listen_port", "health.listen_port"},
            "`grpc_listen_port`, `rest.listen_port` and `health.listen_port` must be distinct, "
            "valid ports",
        )
    if config.grpc.max_connection_age_grace is not None and config.grpc.max_connection_age is None:
        yield Violation(
            {"grpc.max_connection_age"},
            "`grpc.max_connection_age_grace` requires `grpc.max_connection_age` to be set",
        )
    if config.pool.min_connections > config.pool.max_connections:
        yield Violation(
            {"metastore.postgres.max_connections"},
            "`metastore.postgres.min_connections` must not exceed `max_connections`",
        )
    yield from _check_tls_paths(config)


def _check_tls_paths(config: NodeConfig) -> Iterator[Violation]:
    for section, tls in (("grpc.tls", config.grpc.tls), ("rest.tls", config.rest_tls)):
        if tls is None:
            continue
        required = {f"{section}.cert_path": tls.cert_path, f"{section}.key_path": tls.key_path}
        if tls.verify_client_cert or (section == "grpc.tls" and config.forwards_requests):
            required[f"{section}.ca_path"] = tls.ca_path
        for key, path in required.items():
            if not path:
                yield Violation({key}, f"`{key}` must be the path of a PEM file")


def check_node(config: NodeConfig) -> Iterator[Violation]:
    """Check that the node has everything it needs to run in its role."""
    proxy = config.proxy
    if proxy.databases:
        yield from _check_databases(config)
    elif config.role.uses_database:
        try:
            _ = config.database_uri
        except ConfigError as error:
            yield Violation({DATABASE_URI_KEYS[config.role], "proxy.databases"}, str(error))
    if proxy.search_only and (config.role is not Role.READ_REPLICA or proxy.primary):
        yield Violation(
            {"proxy.search_only"},
            "`proxy.search_only` is for clusters without a primary node: it requires the "
            "`metastore_read_replica` role and cannot be combined with `proxy.primary`",
        )
    if config.forwards_requests and not config.has_backends:
        yield Violation(
            {"proxy.primary", "proxy.replicas"},
            "`proxy.primary` must list the `metastore` nodes to route requests to, such as "
            "`[metastore:7281]`; or set `proxy.discovery: gossip` and `proxy.gossip: true`",
        )
    verifies_clients = config.grpc.tls is not None and config.grpc.tls.verify_client_cert
    if proxy.allowed_writers and not verifies_clients:
        yield Violation(
            {"grpc.tls.verify_client_cert"},
            "`proxy.allowed_writers` identifies writers by their client certificates: set "
            "`grpc.tls.verify_client_cert: true`, or use an empty list to deny all writes",
        )


def _check_databases(config: NodeConfig) -> Iterator[Violation]:
    if not config.proxy.search_only:
        yield Violation(
            {"proxy.search_only"},
            "`proxy.databases` is for search-only clusters: set `proxy.search_only: true`",
        )
    if config.metastore_read_replica_uri is not None:
        yield Violation(
            {"proxy.databases"},
            "`proxy.databases` replaces `metastore_read_replica_uri`: set only one of them",
        )
    names_by_location: dict[str, str] = {}
    for name, entry in config.proxy.databases.items():
        path = f"proxy.databases.{name}"
        if all(pattern.startswith("-") for pattern in entry.indexes):
            yield Violation(
                {f"{path}.indexes"},
                f"`{path}.indexes` includes no index: add a pattern without `-`, such as `*`",
            )
        if entry.uri is None:
            yield Violation(
                {path, f"{path}.uri"},
                f"`{path}.uri` must be set, such as `postgresql://user@host:5432/database`",
            )
        elif (other := names_by_location.setdefault(repr(entry.uri.location), name)) != name:
            yield Violation(
                {f"{path}.uri"},
                f"`{path}.uri` leads to the same database as `{other}`: merge the two entries",
            )


def collect_warnings(config: NodeConfig) -> Iterator[str]:
    """Yield warnings about settings that are valid but probably unintended."""
    proxy = config.proxy
    tls = config.grpc.tls
    named_uris = [entry.uri for entry in proxy.databases.values()]
    for uri in (config.metastore_uri, config.metastore_read_replica_uri, *named_uris):
        if uri is not None:
            yield from uri.warnings
    if proxy.shutdown_delay >= proxy.drain_timeout > 0:
        yield (
            "`proxy.drain_timeout` should exceed `proxy.shutdown_delay`, or in-flight requests "
            "have no time to finish"
        )
    longest_gap = HEARTBEAT_TAKEOVER_INTERVALS * (proxy.heartbeat_interval or 0)
    if config.role is Role.METASTORE and proxy.max_lag is not None and longest_gap > proxy.max_lag:
        yield (
            "`proxy.heartbeat_interval` should be at most a third of `proxy.max_lag`, or replica "
            "nodes treat current data as stale"
        )
    for key, interval in (
        ("probe_interval", proxy.probe_interval),
        ("freshness_interval", proxy.freshness_interval),
    ):
        if proxy.max_lag is not None and interval >= proxy.max_lag:
            yield (
                f"`proxy.{key}` should be below `proxy.max_lag`, or current data counts as stale: "
                "lower the interval, or raise the limit"
            )
    needs_peers = proxy.forward or not proxy.search_only
    if config.role.is_read_only and needs_peers and tls is not None and not tls.ca_path:
        yield (
            "`grpc.tls.ca_path` is not set, so other nodes cannot be verified: request forwarding "
            "is disabled, and the cluster check cannot detect a wrong database"
        )
