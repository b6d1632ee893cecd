# Values of the metastore-proxy chart for production. To install a copy of this file, follow docs/kubernetes.md.
# Pass the copy to every upgrade, because an upgrade that changes `persistence.enabled` empties every cache.

image:
  # The image that you have built.
  repository: registry.example.org/metastore-proxy

readReplica:
  database:
    # The URI of `quickwit_ro`, which cannot change the metadata.
    uriSecret: {name: metastore-proxy, key: read-only-uri}
  cache:
    # Lets a replaced pod reuse its cache, even during a database outage.
    persistence:
      enabled: true
      # Required if the cluster has no default StorageClass.
      storageClass: ""

# Updates one row in the primary database every second. Without it, lag is only an estimate, which can
# miss a standby that has silently stopped replicating.
heartbeat:
  enabled: true
  database:
    # The URI of `quickwit_rw`.
    uriSecret: {name: metastore-proxy, key: heartbeat-uri}

# Uncomment this section if you use the Prometheus Operator.
# monitoring:
#   podMonitor: true
#   rules: true
#   # The labels that your operator selects on.
#   labels: {release: kube-prometheus-stack}
