# Config for the Quickwit nodes in docker-compose.yml (`--profile quickwit`). They discover the primary
# and replica nodes through gossip, starting from QW_PEER_SEEDS.
version: 0.8
cluster_id: metastore-compose
listen_address: 0.0.0.0
# A volume shared by all nodes. A multi-host cluster needs object storage, such as s3://.
default_index_root_uri: file:///quickwit/indexes

grpc:
  # Closes a connection that has silently stopped working, so that searches move to a new one.
  keep_alive: {interval: 10s, timeout: 5s}

searcher:
  use_metastore_read_replica: true
