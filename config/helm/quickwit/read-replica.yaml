# Values for Quickwit's chart that send searchers' reads to the replica nodes. All of its pods share
# this config, so applying or removing it restarts every one of them, including the indexers.
#
# If the chart has a read-only metastore of its own, leave it off. Searchers would use those nodes too,
# and they have no cache or lag check.
config:
  searcher:
    use_metastore_read_replica: true
