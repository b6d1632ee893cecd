# Example config for a primary node. It connects to the primary database, creates and migrates the
# schema, and serves every RPC.
#
#   QW_METASTORE_URI=postgresql://quickwit:secret@primary:5432/quickwit \
#     metastore-proxy run --config config/metastore.yaml
#
# The format is Quickwit's node config plus a `proxy` section. To share one file among all roles, omit
# `enabled_services` and pass `--service` instead. Quickwit can read the same file if it has no `proxy`
# section. Sections that apply only to Quickwit, such as `searcher`, are ignored.
#
# `${VAR}` and `${VAR:-default}` are expanded before the file is parsed. Environment variables override
# the file and are named after the key's path, as in QW_REST_LISTEN_PORT. `metastore-proxy check-config`
# prints every key with its value and source.

version: "0.8"

# The node's role: metastore, metastore_read_replica or metastore_router.
enabled_services: [metastore]

# Must match on all nodes in the cluster, including Quickwit's. Give each cluster its own ID: two
# clusters that share one, such as this default, merge for good after one wrong peer seed.
cluster_id: quickwit-default-cluster

# Must be unique in the cluster. Defaults to the short host name and the REST port, as HOST-PORT.
# node_id: metastore-1

# Routers prefer replica nodes in their own zone.
# availability_zone: zone-a

# Existing cluster members to contact when joining. The port defaults to `gossip_listen_port`.
# Quickwit nodes run their own `metastore` service by default, and then ignore this node. Remove that
# service from their `enabled_services` to make them use this node.
# peer_seeds: [metastore-1, "quickwit-searcher-0:7280"]

# URI of the primary database. Percent-encode special characters in the user name and password, or
# supply the password in PGPASSWORD or ~/.pgpass. Add `?pgbouncer=true` when connecting through a pooler
# in transaction mode.
# metastore_uri: postgresql://quickwit:${METASTORE_PASSWORD}@primary:5432/quickwit?sslmode=require

# Use 0.0.0.0 for all IPv4 interfaces, or `::` for both IPv4 and IPv6.
listen_address: 127.0.0.1

# The address that other nodes connect to. Defaults to `listen_address`, or to one of this host's
# private addresses when listening on all interfaces.
# advertise_address: 10.0.0.5

# HTTP server for health checks, metrics and the status page.
rest:
  listen_port: 7280
  # `rest.tls` accepts the same keys as `grpc.tls` below.

# gRPC defaults to `rest.listen_port` + 1. Gossip uses UDP and defaults to `rest.listen_port`.
# grpc_listen_port: 7281
# gossip_listen_port: 7280

# Time between gossip rounds. A failed node is detected after 5 to 8 intervals. Searchers detect a
# failed replica node sooner, because it sends them heartbeats directly.
# gossip_interval_ms: 1000

# An additional HTTP port that serves only health checks and never uses TLS.
# health:
#   listen_port: 7283

grpc:
  # Must be at least 1MB, and should match on all clients and servers in the cluster.
  max_message_size: 20 MiB
  # TLS for incoming and outgoing connections. The PEM files are reloaded when they change.
  # tls:
  #   cert_path: /etc/metastore/tls/node.crt
  #   key_path: /etc/metastore/tls/node.key
  #   ca_path: /etc/metastore/tls/ca.crt
  #   # Mutual TLS: require a client certificate signed by a CA in `ca_path`.
  #   verify_client_cert: true
  #   # The name to verify in other nodes' certificates, instead of their addresses.
  #   expected_name: metastore.example.org
  #   cert_poll_interval: 5m
  # Closes connections periodically so that clients re-resolve DNS. Defaults to 10s on routers.
  # max_connection_age: 30min
  # Pings clients and disconnects those that do not respond.
  # keep_alive:
  #   interval: 10s
  #   timeout: 5s

metastore:
  postgres:
    min_connections: 0
    max_connections: 10
    acquire_connection_timeout: 10s
    # "0" disables either of the next two limits.
    idle_connection_timeout: 10min
    max_connection_lifetime: 30min

proxy:
  # Join the cluster, to discover other nodes and be discovered by them.
  gossip: true
  # Serve searchers that have `use_metastore_read_replica: true` while no replica node is ready. If
  # disabled, their searches wait for a replica node.
  searcher_fallback: true
  # Client certificate identities (DNS or URI SANs) that may write. If unset, every client may write.
  # An empty list denies all writes; any other list requires `grpc.tls.verify_client_cert`.
  # allowed_writers: [indexer.example.org, control-plane.example.org]
  # Time between database health checks.
  probe_interval: 1s
  # Time between heartbeat writes, which let replica nodes measure lag and detect misconfiguration.
  # Keep it at or below a third of the replica nodes' `max_lag`.
  heartbeat_interval: 1s
  # Minimum time to keep serving after SIGTERM while reporting not ready. Use 5s on Kubernetes, so that
  # Services have time to stop sending new connections.
  shutdown_delay: 200ms
  # Time limit for graceful shutdown. Set terminationGracePeriodSeconds at least 5 s higher.
  drain_timeout: 25s
  # Cancel a response stream if the client stops reading for this long. `none` disables the timeout.
  stalled_stream_timeout: 30s
  # Log requests that take longer than this, with their parameters. `none` disables the log.
  slow_query_threshold: 1s
  # console or json (QW_LOG_FORMAT).
  log_format: console
  # trace, debug, info, warn, error or off (RUST_LOG). Per module: "info,proxy.client=debug".
  log_level: info

# By default, the node migrates the schema at startup. These keys correspond to Quickwit's environment
# variables, such as QW_POSTGRES_READ_ONLY.
# postgres:
#   read_only: false
#   skip_migrations: false
#   skip_migration_locking: false
#   skip_deferred_migrations: false

# Export traces to OTEL_EXPORTER_OTLP_ENDPOINT. Requires the `otlp` extra, which the image includes.
# tracing:
#   enabled: false

# Labels added to every metric.
# metrics_labels: [environment=production, region=eu]
