# Prometheus config for docker-compose.yml. To use it elsewhere, change the targets, `rule_files`
# and `alerting`. The rules need Prometheus 2.42 or newer.
#
# The rules and the dashboards work with any scrape config that meets these requirements:
#
#   - All nodes of a cluster, whatever their role, are in one job, and in only one. The job may have other
#     targets. Alerts are aggregated by `namespace` and `job`, so separate clusters must differ in one.
#   - `instance` identifies the node. Prefer a name such as `replica-1:7280` to an IP address.
#   - Quickwit's searchers and metastore nodes are scraped too, in a job of their own for each cluster or in the
#     one above. Otherwise, the two `Quickwit*` alerts never fire.

global:
  scrape_interval: 5s
  scrape_timeout: 4s
  evaluation_interval: 15s

# Copy config/helm/metastore-proxy/rules/*.yml to this directory, or change the path. Prometheus
# silently ignores a pattern that matches no file, so make sure that `promtool check config` on this
# file prints "3 rule files found".
rule_files:
  - /etc/prometheus/rules/*.yml

# Without an Alertmanager, alerts appear only on Prometheus's own page.
# alerting:
#   alertmanagers:
#     - static_configs:
#         - targets: ["alertmanager:9093"]

scrape_configs:
  # Every role exports its metrics at /metrics on its REST port.
  - job_name: metastore-proxy
    static_configs:
      - targets:
          - metastore:7280
          - replica-1:7280
          - replica-2:7280
          - router:7280

  # In Compose, these targets are down without `--profile quickwit`, which raises no alert.
  - job_name: quickwit
    static_configs:
      - targets:
          - quickwit-searcher:7280
          - quickwit-indexer:7280
          - quickwit-control-plane:7280

  - job_name: prometheus
    static_configs:
      - targets: ["localhost:9090"]
