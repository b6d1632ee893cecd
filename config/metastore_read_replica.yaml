# A `metastore_read_replica` node: read-only, in front of a streaming replica. It never migrates,
# refuses every write, and works with a PostgreSQL user that has nothing but SELECT.
#
#   QW_METASTORE_READ_REPLICA_URI=postgresql://quickwit_ro:secret@replica:5432/quickwit \
#     metastore-proxy run --config config/metastore_read_replica.yaml
#
# The keys that all roles share are explained in metastore.yaml.

version: "0.8"

# This role runs alone in its process, and is never a default.
enabled_services: [metastore_read_replica]

cluster_id: quickwit-default-cluster
# node_id: metastore-read-replica-1

# By these it finds the other nodes: here that of metastore.yaml, on the same machine.
peer_seeds: ["127.0.0.1:7280"]

# The replica.
# metastore_read_replica_uri: postgresql://quickwit_ro:${REPLICA_PASSWORD}@replica:5432/quickwit

listen_address: 127.0.0.1

# Another port than in metastore.yaml, so that both can run on one machine.
rest:
  listen_port: 7380

metastore:
  postgres:
    max_connections: 10

proxy:
  # The bound on the age of answers. With `none` a replica answers however old its data is.
  max_lag: 10s

  # Whether the node passes on what it cannot serve itself: every read while its database is down or
  # older than the bound, and reads that need the primary. Without another node it serves alone.
  forward: true

  # Calls go to the nodes that are found in the cluster. metastore_router.yaml explains the keys.
  discovery: gossip

  # How long a call that asks for a position in the WAL waits for its replay.
  min_lsn_wait: 100ms

  # Whether the node keeps a copy of the metadata that searches ask for: indexes and published splits.
  cache:
    enabled: true

  # Set this in all replica nodes of a cluster that has no primary and only searches.
  search_only: false

# Directory for the cache. Defaults to `qwdata` in the working directory.
# data_dir: /var/lib/metastore
