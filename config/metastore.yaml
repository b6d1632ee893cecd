# A `metastore` node: read-write, in front of the PostgreSQL primary. It creates and migrates the
# schema, and serves every RPC.
#
#   QW_METASTORE_URI=postgresql://quickwit:secret@primary:5432/quickwit \
#     metastore-proxy run --config config/metastore.yaml
#
# This is Quickwit's node configuration with a section `proxy`. One file can serve all nodes: leave
# out `enabled_services` and start each with `--service`. Quickwit's own nodes can read the file too
# if it has no section `proxy`; their sections (`searcher`, `indexer`, ...) are ignored here.
#
# `${VAR}` and `${VAR:-default}` are replaced before the file is parsed. Each key also has a variable
# that beats the file: `QW_` and its path, such as QW_CLUSTER_ID or QW_REST_LISTEN_PORT.
# `metastore-proxy check-config` prints all keys, their values and where these come from.

version: "0.8"

# metastore, metastore_read_replica or metastore_router; the last two have examples of their own.
enabled_services: [metastore]

# The same in every node of a cluster, Quickwit's among them.
cluster_id: quickwit-default-cluster

# Unique in the cluster. The default is the short host name.
# node_id: metastore-1

# Routers prefer replicas of their own zone.
# availability_zone: zone-a

# Some nodes of the cluster, ours or Quickwit's, by which this one finds all others. The port is
# `gossip_listen_port` unless given. Quickwit's nodes call this one unless `metastore` is among their own
# `enabled_services`, where it is by default.
# peer_seeds: [metastore-1, "quickwit-searcher-0:7280"]

# The primary. Special characters in user and password are percent-encoded; a password can also come
# from PGPASSWORD or ~/.pgpass. Add `?pgbouncer=true` for a pooler in transaction mode.
# metastore_uri: postgresql://quickwit:${METASTORE_PASSWORD}@primary:5432/quickwit?sslmode=require

# 0.0.0.0 listens on every interface, `::` on IPv6 as well.
listen_address: 127.0.0.1

# The address by which other nodes reach this one: `listen_address`, or a private address of this
# host where that is every interface.
# advertise_address: 10.0.0.5

# Health, metrics and the status page over HTTP.
rest:
  listen_port: 7280
  # TLS on this port has the keys of `grpc.tls` below, as `rest.tls`.

# The defaults are `rest.listen_port` + 1, and the number of `rest.listen_port` (UDP).
# grpc_listen_port: 7281
# gossip_listen_port: 7280

# How often a node sends gossip. It notices the death of another after 5 to 8 intervals.
# gossip_interval_ms: 1000

# A second HTTP port with the health paths only, always in plain text.
# health:
#   listen_port: 7282

grpc:
  # At least 1MB, and the same in all clients and servers of a cluster.
  max_message_size: 20 MiB
  # TLS on this port and towards other nodes. Files are PEM; changed ones are used without a restart.
  # tls:
  #   cert_path: /etc/metastore/tls/node.crt
  #   key_path: /etc/metastore/tls/node.key
  #   ca_path: /etc/metastore/tls/ca.crt
  #   # Mutual TLS: callers must present a certificate that is signed by a CA of `ca_path`.
  #   verify_client_cert: true
  #   # The name in the certificates of all nodes, where these are not for the nodes' addresses.
  #   expected_name: metastore.example.org
  #   cert_poll_interval: 5m
  # Ends connections after a while, so that clients resolve names again. 10s by default on a router.
  # max_connection_age: 30min
  # Pings clients and ends the connections of those that do not answer.
  # keep_alive:
  #   interval: 10s
  #   timeout: 5s

metastore:
  postgres:
    min_connections: 0
    max_connections: 10
    acquire_connection_timeout: 10s
    # "0" means never.
    idle_connection_timeout: 10min
    max_connection_lifetime: 30min

proxy:
  # Whether the node is a member of the cluster: found by others, and finding them.
  gossip: true
  # Whether searchers with `use_metastore_read_replica: true` read from this node while no replica's
  # node is ready. Without it their searches wait for one.
  searcher_fallback: true
  # How often the database is probed.
  probe_interval: 1s
  # How often the primary's node writes its heartbeat, by which misconfigured clusters are noticed.
  heartbeat_interval: 1s
  # On SIGTERM the node is not ready for so long, and still serves. Behind a Service of Kubernetes
  # 5s: it takes that long until no new connection is sent here.
  shutdown_delay: 200ms
  # The bound of the whole drain. terminationGracePeriodSeconds is at least 5 s more.
  drain_timeout: 25s
  # Ends a list whose caller takes no message for so long. "0" is off.
  stalled_stream_timeout: 30s
  # A call that takes longer is logged with what it asked for. "0" is off.
  slow_query_threshold: 1s
  # console or json (QW_LOG_FORMAT).
  log_format: console
  # trace, debug, info, warn, error or off, also for modules: "info,proxy.client=debug" (RUST_LOG).
  log_level: info

# The schema is migrated when the node starts, unless this says otherwise (QW_POSTGRES_READ_ONLY and
# so on, as for Quickwit).
# postgres:
#   read_only: false
#   skip_migrations: false
#   skip_migration_locking: false
#   skip_deferred_migrations: false

# Exports traces (pip install 'metastore-proxy[otlp]') to OTEL_EXPORTER_OTLP_ENDPOINT.
# tracing:
#   enabled: false

# Labels of all metrics.
# metrics_labels: [environment=production, region=eu]
