"""The configuration of a node: what there is to set, of which type, with its default.

Keys of the file are the names of the fields, unless `name` says otherwise. Keys and defaults are
Quickwit's, those of `ProxySettings` ours. Times are seconds, sizes are bytes.

The docstrings say what each field means, on a line of its own: `docs/configuration.md` shows it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated, Final, TypeAlias

from msgspec import Meta, Struct, field

from proxy import tls
from proxy.config.uri import PostgresUri, parse_postgres_uri
from proxy.config.values import (
    ConfigError,
    Count,
    Duration,
    Form,
    Host,
    HostName,
    Identifier,
    MessageSize,
    OptionalDuration,
    Port,
    PositiveDuration,
    Seeds,
    Size,
    Targets,
    one_of,
)
from proxy.roles import Role


class PoolSettings(Struct, frozen=True):
    """The limits of a database pool.

    min_connections  connections that stay open
    max_connections  the most connections that calls use at once
    acquire_timeout  how long a call waits for a connection, while the database is away 9 s at most
    idle_timeout     closes connections that nobody uses; None means never
    max_lifetime     closes connections of that age; None means never
    """

    min_connections: Count = 0
    max_connections: Annotated[int, Meta(ge=1, le=1_000_000)] = 10
    acquire_timeout: PositiveDuration = field(default=10.0, name="acquire_connection_timeout")
    idle_timeout: OptionalDuration = field(default=600.0, name="idle_connection_timeout")
    max_lifetime: OptionalDuration = field(default=1800.0, name="max_connection_lifetime")


class PostgresFlags(Struct, frozen=True):
    """What a `metastore` node may do to its database. Quickwit has these as variables only.

    read_only                 refuse writes
    skip_migrations           leave the schema alone, and wait until it is complete
    skip_migration_locking    migrate without a lock that keeps other nodes from it, and only what
                              this version needs
    skip_deferred_migrations  apply only what this version needs
    """

    read_only: bool = False
    skip_migrations: bool = False
    skip_migration_locking: bool = False
    skip_deferred_migrations: bool = False


class TlsSettings(tls.TlsSettings, frozen=True):
    """The sections `grpc.tls` and `rest.tls`. Files are PEM.

    cert_path           the certificate, with those of its intermediate authorities
    key_path            its private key
    ca_path             the authorities that sign the certificates of others
    expected_name       the name in the certificates of other nodes, in place of their addresses
    verify_client_cert  refuse callers without a certificate that an authority of `ca_path` signed
    cert_poll_interval  how often the files are read again
    """

    cert_poll_interval: PositiveDuration = 300.0


class KeepAliveSettings(Struct, frozen=True):
    """Pings of callers.

    interval  how often callers are pinged, if there is a section `grpc.keep_alive`
    timeout   closes connections whose caller does not answer a ping for so long
    """

    interval: PositiveDuration = 10.0
    timeout: PositiveDuration = 5.0


class GrpcSettings(Struct, frozen=True):
    """Limits of the gRPC server. None means no limit.

    max_message_size          the largest request or answer, at least 1 MB; the same in all nodes
    max_connection_age        closes connections of that age; on a router 10 s by default
    max_connection_age_grace  how long calls may go on after that
    """

    max_message_size: MessageSize = 20 * 1024 * 1024
    keep_alive: KeepAliveSettings | None = None
    max_connection_age: PositiveDuration | None = None
    max_connection_age_grace: Duration | None = None
    tls: TlsSettings | None = None


def _advertised(items: tuple[str, ...]) -> tuple[str, ...]:
    service = one_of("metastore", "metastore_read_replica")
    return () if items == ("none",) else tuple(map(service.read, items))


class RouterSettings(Struct, frozen=True):
    """Settings of routers.

    advertise_as  what Quickwit's nodes take a router for: `metastore_read_replica`, `metastore`, a
                  list of both, or `none`
    """

    advertise_as: Annotated[tuple[str, ...], Form(tuple[str, ...], _advertised)] = (
        "metastore_read_replica",
    )


class CacheSettings(Struct, frozen=True):
    """The cache of a replica node.

    enabled   whether replica nodes cache index and split metadata in `data_dir`
    max_size  disk space limit for all cache files
    """

    enabled: bool = True
    max_size: Size = 16 * 1024**3


_LEVEL: Final = r"(?:proxy[\w.]*=)?(?:trace|debug|info|warn|error|off)"


def parse_levels(text: str) -> str:
    """Return log levels such as `info` or `info,proxy.client=debug`; `ValueError` for others."""
    if not re.fullmatch(rf"{_LEVEL}(?:,{_LEVEL})*", text := text.lower().replace(" ", "")):
        raise ValueError(
            "must be trace, debug, info, warn, error or off, or like `info,proxy.client=debug`"
        )
    return text


class ProxySettings(Struct, frozen=True):
    """The section `proxy`. Targets are `host:port` or `dns:///name:port`.

    gossip                  whether the node is a member of its cluster
    discovery               `gossip` also finds the nodes to call in the cluster, `static` does not
    primary                 `metastore` nodes that calls are routed to
    replicas                `metastore_read_replica` nodes that calls are routed to
    probe_interval          how often the database is probed
    heartbeat_interval      how often a primary's node writes its heartbeat; None is never
    drain_timeout           how long a node takes to end, at most
    shutdown_delay          how long a node that ends goes on serving, at least
    min_lsn_wait            how long a replica waits for a WAL position that a caller asks for
    stalled_stream_timeout  ends a stream whose caller takes no message for so long
    slow_query_threshold    calls that take longer are logged; None logs none
    forward                 lets a replica's node pass on what it cannot serve, if it knows others
    searcher_fallback       lets a primary node serve searchers while no replica node is ready
    allowed_writers         client certificate identities that may call write RPCs
    search_only             whether the cluster has no primary: its nodes only serve searches
    log_format              `console` or `json`
    log_level               `info`, `debug` and so on; also by module: `info,proxy.client=debug`

    Of nodes that route calls:
    max_lag                 how old the data of an answer may be; `none` is no bound
    serve_stale             whether a replica over its bound answers when no primary can
    fallback_concurrency    reads that a primary takes at once in place of replicas
    freshness_interval      how often a node is asked for its WAL position
    """

    discovery: Annotated[str, one_of("static", "gossip")] = "gossip"
    primary: Targets = ()
    replicas: Targets = ()
    gossip: bool = True
    probe_interval: PositiveDuration = 1.0
    heartbeat_interval: OptionalDuration = 1.0
    drain_timeout: Duration = 25.0
    shutdown_delay: Duration = 0.2
    min_lsn_wait: Duration = 0.1
    stalled_stream_timeout: OptionalDuration = 30.0
    slow_query_threshold: OptionalDuration = 1.0
    forward: bool = True
    searcher_fallback: bool = True
    cache: CacheSettings = CacheSettings()
    allowed_writers: tuple[str, ...] | None = None
    search_only: bool = False
    max_lag: PositiveDuration | None = 10.0
    serve_stale: bool = True
    fallback_concurrency: Count = 32
    freshness_interval: PositiveDuration = 0.25
    router: RouterSettings = RouterSettings()
    log_format: Annotated[str, one_of("console", "json")] = "console"
    log_level: Annotated[str, Form(str, parse_levels)] = "info"


class TracingSettings(Struct, frozen=True):
    """The export of traces.

    enabled   whether spans are exported
    protocol  OTLP over `grpc` or `http/protobuf`
    """

    enabled: bool = False
    protocol: Annotated[str, one_of("grpc", "http/protobuf")] = "grpc"


def _labels(items: tuple[str, ...]) -> tuple[tuple[str, str], ...]:
    pairs = re.findall(r"^(_(?!_)|[A-Za-z])([\w.-]*)\s*=\s*(.+)$", "\n".join(items), re.MULTILINE)
    # Quickwit's exporter writes an underscore for what no label's name may have.
    found = {first + re.sub(r"\W", "_", rest): value for first, rest, value in pairs}
    if len(found) < len(items):
        raise ValueError("must be a list of `name=value`, each name once and a letter first")
    return tuple(found.items())


Labels: TypeAlias = Annotated[
    tuple[tuple[str, str], ...],
    Form(tuple[str, ...], _labels, lambda labels: [f"{name}={value}" for name, value in labels]),
]
# Its text form in the file; `str` gives it without the password.
Uri: TypeAlias = Annotated[PostgresUri, Form(str, parse_postgres_uri, str)]
Milliseconds: TypeAlias = Annotated[
    float,
    Form(Annotated[int, Meta(ge=1)], lambda raw: raw / 1000, lambda value: round(value * 1000)),
]
# Quickwit takes a URI as well.
Folder: TypeAlias = Annotated[str, Form(str, lambda path: path.removeprefix("file://"))]

# The key that names the database of a role.
URIS: Final = {Role.METASTORE: "metastore_uri", Role.READ_REPLICA: "metastore_read_replica_uri"}
EVERY_INTERFACE: Final = ("0.0.0.0", "::")  # noqa: S104 - compared, not bound


class NodeConfig(Struct, frozen=True):
    """The whole configuration of a node; `load_config` makes it.

    enabled_services            `metastore`, `metastore_read_replica` or `metastore_router`
    cluster_id                  the same in all nodes of a cluster
    node_id                     unique in the cluster
    availability_zone           routers prefer replicas of their own zone
    listen_address              the interface; `0.0.0.0` is every one, `::` those of IPv6 as well
    advertise_address           where other nodes reach this one
    rest_listen_port            HTTP: health, metrics, status page
    grpc_listen_port            the metastore's service
    gossip_listen_port          the cluster's gossip, by UDP
    health_listen_port          the health paths on a port of their own, never encrypted
    gossip_interval             milliseconds between two rounds of gossip
    gossip_protocol_version     0, or 1 where all nodes of the cluster have it
    peer_seeds                  some nodes of the cluster, by which this one finds the others
    metastore_uri               the primary, for `metastore` nodes
    metastore_read_replica_uri  the replica, for `metastore_read_replica` nodes
    metrics_labels              labels of all metrics, each `name=value`
    data_dir                    where a replica's node keeps its local copy

    `advertise_address` is None when the node listens on every interface and none was given: the
    node then looks for one. A port
    of 0 lets the system choose. `secrets` are tokens that no log may show; a `PostgresUri` hides
    its password itself. `origins` tells which keys are not defaults, and where their values come
    from.
    """

    role: Role
    enabled_services: tuple[str, ...] = ()
    cluster_id: Identifier = "quickwit-default-cluster"
    node_id: HostName = "localhost"
    availability_zone: str | None = None
    listen_address: Host = "127.0.0.1"
    advertise_address: Host | None = "127.0.0.1"
    rest_listen_port: Port = field(default=7280, name="rest.listen_port")
    rest_tls: TlsSettings | None = field(default=None, name="rest.tls")
    grpc_listen_port: Port = 7281
    gossip_listen_port: Port = 7280
    health_listen_port: Port | None = field(default=None, name="health.listen_port")
    gossip_interval: Milliseconds = field(default=1.0, name="gossip_interval_ms")
    gossip_protocol_version: Annotated[int, Meta(ge=0, le=1)] = 0
    peer_seeds: Seeds = ()
    metastore_uri: Uri | None = None
    metastore_read_replica_uri: Uri | None = None
    pool: PoolSettings = field(default=PoolSettings(), name="metastore.postgres")
    grpc: GrpcSettings = GrpcSettings()
    proxy: ProxySettings = ProxySettings()
    postgres: PostgresFlags = PostgresFlags()
    tracing: TracingSettings = TracingSettings()
    metrics_labels: Labels = ()
    data_dir: Folder = "qwdata"
    warnings: tuple[str, ...] = ()
    secrets: tuple[str, ...] = ()
    origins: Mapping[str, str] = {}

    @property
    def database_uri(self) -> PostgresUri:
        """The database of this node's role. `ConfigError` when it has none, or none is set."""
        if (key := URIS.get(self.role)) is None:
            raise ConfigError(f"the `{self.role.value}` service has no database")
        uri: PostgresUri | None = getattr(self, key)
        if uri is None:
            raise ConfigError(
                f"the `{self.role.value}` service requires `{key}` to be set, such as "
                "`postgresql://user@host:5432/database`"
            )
        return uri

    @property
    def local_address(self) -> str:
        """The address by which programs on the node's own host reach it."""
        # `::` takes IPv4 as well, and a container may have no `::1`.
        return "127.0.0.1" if self.listen_address in EVERY_INTERFACE else self.listen_address

    @property
    def finds_backends(self) -> bool:
        """Whether the node finds those that it sends calls to among the members of its cluster."""
        return self.proxy.gossip and self.proxy.discovery == "gossip"

    @property
    def routes(self) -> bool:
        """Whether the node sends calls to other nodes.

        A replica's node does if it can: it has to know others, and by `ca_path` their certificates.
        """
        proxy, tls = self.proxy, self.grpc.tls
        knows_others = bool(self.finds_backends or proxy.primary or proxy.replicas)
        can_forward = knows_others and (tls is None or bool(tls.ca_path))
        return self.role is Role.ROUTER or (
            self.role.is_read_only and proxy.forward and can_forward
        )

    @property
    def is_database_read_only(self) -> bool:
        """Whether database sessions are read-only: by role, or by `QW_POSTGRES_READ_ONLY`."""
        return self.role.is_read_only or self.postgres.read_only
