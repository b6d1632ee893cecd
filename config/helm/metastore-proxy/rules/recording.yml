# Recording rules shared by the alerts and dashboards. A cluster is identified by `namespace` and `job`.

groups:
  - name: metastore-proxy-recording
    rules:
      # Per node

      # `metastore_proxy_ready` with a `role` label.
      - record: metastore_proxy:ready
        expr: metastore_proxy_ready * ignoring (role, version) group_right metastore_proxy_build_info

      # Present while a node cannot use its database at all.
      - record: metastore_proxy:database_unavailable
        expr: |
          group by (namespace, job, instance) (
            metastore_proxy_problem{problem=~"database_unreachable|login_rejected|privileges_missing|schema_incomplete"}
          )

      # Present while a node is unreachable or not ready. Ignores jobs without metastore-proxy nodes.
      - record: metastore_proxy:node_unavailable
        expr: |
          group by (namespace, job, instance) (up == 0 or metastore_proxy_ready == 0)
          and on (namespace, job) last_over_time(metastore_proxy_build_info[1d])

      # Per cluster

      - record: metastore_proxy:requests:rate2m
        expr: |
          sum by (namespace, job, metastore_kind, rpc, code) (
            rate(quickwit_grpc_requests_total{grpc_service="metastore", kind="server"}[2m])
          )

      # Server-side failures only. Client errors, such as `not_found`, do not count.
      - record: metastore_proxy:errors:rate2m
        expr: metastore_proxy:requests:rate2m{code=~"unknown|deadline_exceeded|resource_exhausted|internal|unavailable|data_loss"}

      # A role whose nodes have all disappeared counts as 0 for a day.
      - record: metastore_proxy:ready_nodes:count
        expr: |
          sum by (namespace, job, role) (metastore_proxy:ready)
          or
          0 * group by (namespace, job, role) (last_over_time(metastore_proxy_build_info[1d]))

      # Present while the cluster cannot write. Quickwit's own metastore nodes are not scraped, so they
      # are seen as the backends of other nodes. The last `or` in the aggregation covers a node that has
      # no backends left; search-only nodes do not export that metric.
      - record: metastore_proxy:writes_unavailable
        expr: |
          group by (namespace, job) (
            max by (namespace, job) (
              metastore_proxy:ready_nodes:count{role="metastore"}
              or metastore_proxy_backend_eligibility{backend_role="primary", reason="eligible"}
              or 0 * metastore_proxy_fallbacks_in_flight
            ) == 0
            or metastore_proxy_problem{problem=~"database_read_only|synchronous_standby_missing"}
          )

      # Present while no replica node is ready and no primary node serves searchers instead. A primary
      # node without gossip has no searcher fallback metric, and its clients fall back on their own.
      - record: metastore_proxy:searches_unavailable
        expr: |
          group by (namespace, job) (metastore_proxy:ready_nodes:count{role="metastore_read_replica"} == 0)
          unless on (namespace, job) (
            metastore_proxy:ready{role="metastore"} == 1
            unless on (namespace, job, instance) metastore_proxy_searcher_fallback == 0
          )
