# Recording rules shared by the alerts and dashboards. A cluster is identified by `namespace` and `job`.
#
# The job may have other targets, such as Quickwit's pods, and targets may have any other labels. So
# these rules match only on named labels, and use `metastore_proxy:node` to tell which targets are ours.

groups:
  - name: metastore-proxy-recording
    rules:
      # Per node

      # Present for each node, with its `role`. Prometheus renames that label if the target has one too.
      - record: metastore_proxy:node
        expr: |
          group by (namespace, job, instance, role) (
            label_replace(metastore_proxy_build_info, "role", "$1", "exported_role", "(.+)")
          )

      # `metastore_proxy_ready` with the node's `role`.
      - record: metastore_proxy:ready
        expr: |
          metastore_proxy:node
          * on (namespace, job, instance) group_left max by (namespace, job, instance) (metastore_proxy_ready)

      # `metastore_proxy_problem` with a reliable `kind`, which Prometheus also renames if the target has one.
      - record: metastore_proxy:problem
        expr: |
          group by (namespace, job, instance, database, problem, kind) (
            label_replace(metastore_proxy_problem, "kind", "$1", "exported_kind", "(.+)")
          )

      # Present while a node cannot use a database at all. Only `proxy.databases` adds the `database` label.
      - record: metastore_proxy:database_unavailable
        expr: |
          group by (namespace, job, instance, database) (
            metastore_proxy:problem{kind=~"database_outage|database_unusable"}
          )

      # Present while a node cannot read a database's tables, which explains why its cache does not sync.
      - record: metastore_proxy:database_unreadable
        expr: |
          group by (namespace, job, instance, database) (
            metastore_proxy:database_unavailable or metastore_proxy_problem{problem="lock_wait"}
          )

      # Present while a node stays unready on purpose, and its first load is making progress.
      - record: metastore_proxy:warming_up
        expr: |
          group by (namespace, job, instance) (
            metastore_proxy_problem{problem="warming_up"}
            and on (namespace, job, instance) changes(metastore_proxy_cache_load_progress_ratio[5m]) > 0
          )

      # Present while a node's data is stale only because nothing writes the heartbeat. If another node
      # sees a recent one, this node's database is behind without knowing it.
      - record: metastore_proxy:heartbeat_stopped
        expr: |
          group by (namespace, job, instance, database) (
            metastore_proxy_problem{problem="heartbeat_stopped"}
            unless on (namespace, job, database) metastore_proxy_heartbeat_age_seconds < 10
          )

      # Present while a node is unreachable or not ready. One that has never been scraped is recognized
      # by the name of its job or, with the chart's annotations, by its pod label.
      - record: metastore_proxy:node_unavailable
        expr: |
          group by (namespace, job, instance) (
            metastore_proxy_ready == 0
            or (up == 0 and on (namespace, job, instance) last_over_time(metastore_proxy:node[1d]))
            or up{job=~".*metastore.proxy.*"} == 0
            or up{app_kubernetes_io_name="metastore-proxy"} == 0
          )
          unless on (namespace, job, instance) metastore_proxy:warming_up

      # Present while a cache is more than 15 minutes old. Unknown lag is reported as +Inf. It counts only
      # if the node has considered it a problem for that long, which it does not with `max_lag: none`.
      - record: metastore_proxy:cache_stale
        expr: |
          group by (namespace, job, instance, database) (
            (metastore_proxy_cache_lag_seconds > 900) < +Inf
            or (
              metastore_proxy_cache_lag_seconds == +Inf
              and on (namespace, job, instance, database)
                (metastore_proxy_problem{problem="lag_unknown"} or metastore_proxy:database_unavailable)
              and on (namespace, job, instance, database)
                (metastore_proxy_problem{problem="lag_unknown"} offset 15m or metastore_proxy:database_unavailable offset 15m)
            )
          )

      # Per cluster

      - record: metastore_proxy:requests:rate2m
        expr: |
          sum by (namespace, job, metastore_kind, rpc, code) (
            rate(quickwit_grpc_requests_total{grpc_service="metastore"}[2m])
            and on (namespace, job, instance) metastore_proxy:node
          )

      # Server-side failures only. Client errors, such as `not_found`, do not count.
      - record: metastore_proxy:errors:rate2m
        expr: metastore_proxy:requests:rate2m{code=~"unknown|deadline_exceeded|resource_exhausted|internal|unavailable|data_loss"}

      # A role whose nodes have all disappeared counts as 0 for a day.
      - record: metastore_proxy:ready_nodes:count
        expr: |
          sum by (namespace, job, role) (metastore_proxy:ready)
          or
          0 * group by (namespace, job, role) (last_over_time(metastore_proxy:node[1d]))

      # Quickwit's own metastore nodes are not scraped, so they are seen as the backends of other nodes.
      # The last `or` covers a node that has no backends left; search-only nodes do not export that metric.
      - record: metastore_proxy:ready_primary_nodes:count
        expr: |
          max by (namespace, job) (
            metastore_proxy:ready_nodes:count{role="metastore"}
            or sum by (namespace, job, instance) (metastore_proxy_backend_eligibility{backend_role="primary", reason="eligible"})
            or 0 * metastore_proxy_fallbacks_in_flight
          )

      # Present while the cluster cannot write.
      - record: metastore_proxy:writes_unavailable
        expr: |
          group by (namespace, job) (
            metastore_proxy:ready_primary_nodes:count == 0
            or (
              metastore_proxy:problem{kind=~"writes_rejected|writes_stalled"}
              unless on (namespace, job, instance) metastore_proxy_ready == 0
            )
          )

      # Present while no replica node is ready and no primary node or router serves searchers instead.
      # A primary node without gossip has no searcher fallback metric, and its clients fall back on their own.
      - record: metastore_proxy:searches_unavailable
        expr: |
          group by (namespace, job) (metastore_proxy:ready_nodes:count{role="metastore_read_replica"} == 0)
          unless on (namespace, job) (
            metastore_proxy:ready{role="metastore"} == 1
            unless on (namespace, job, instance) metastore_proxy_searcher_fallback == 0
          )
          unless on (namespace, job) (
            metastore_proxy_searcher_fallback == 1
            and on (namespace, job, instance) metastore_proxy_backend_eligibility{reason="eligible"} == 1
          )
