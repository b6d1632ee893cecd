# The image's default config. Mount your own at /quickwit/node.yaml, or use environment variables such
# as QW_CLUSTER_ID, QW_NODE_ID, QW_PEER_SEEDS and QW_METASTORE_URI.
version: "0.8"
