# Values for Quickwit's chart that send searchers' reads to the replica nodes.
# They need version 0.7.23 or newer of that chart.
#
# All of Quickwit's pods share one config, so applying this file for the first time restarts every one of
# them, including the indexers. After that, changing the variable below restarts only the searchers.
#
# If the chart has a read-only metastore of its own, leave it off. Searchers would use those nodes too,
# and they have no cache or lag check.
config:
  searcher:
    # Quickwit must expand this placeholder itself. Flux's `postBuild` silently turns it into `false`, so
    # there, and in Terraform's `templatefile`, escape it as $${USE_METASTORE_READ_REPLICA:-false}.
    use_metastore_read_replica: ${USE_METASTORE_READ_REPLICA:-false}
searcher:
  # Helm replaces lists instead of merging them. If your own values set `searcher.extraEnv`, add those
  # entries after this one.
  extraEnv:
    - {name: USE_METASTORE_READ_REPLICA, value: "true"}
