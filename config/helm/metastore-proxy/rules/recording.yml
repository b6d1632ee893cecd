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
      # sees a recent one, or the database has diverged, this node's database really is behind.
      - record: metastore_proxy:heartbeat_stopped
        expr: |
          group by (namespace, job, instance, database) (
            metastore_proxy_problem{problem="heartbeat_stopped"}
            unless on (namespace, job, database) metastore_proxy_heartbeat_age_seconds < 10
            unless on (namespace, job, instance, database) metastore_proxy:problem{kind="divergence"}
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

      # Present while a node does not know the age of its data, and considers that a problem. With
      # `max_lag: none`, an unknown lag (+Inf) is normal as long as the database works and has not diverged.
      - record: metastore_proxy:age_unknown
        expr: |
          group by (namespace, job, instance, database) (
            metastore_proxy:problem{kind="divergence"}
            or (
              metastore_proxy_cache_lag_seconds == +Inf
              and on (namespace, job, instance, database)
                (metastore_proxy_problem{problem="lag_unknown"} or metastore_proxy:database_unavailable)
            )
          )

      # Present while a cache is more than 15 minutes old, or the age of a node's data has been unknown for
      # that long. If that has paged recently, a node that restarts does not get another 15 minutes.
      - record: metastore_proxy:cache_stale
        expr: |
          group by (namespace, job, instance, database) (
            (metastore_proxy_cache_lag_seconds > 900) < +Inf
            or (
              metastore_proxy:age_unknown and metastore_proxy:age_unknown offset 15m
              unless on (namespace, job, instance, database) min_over_time(metastore_proxy_replica_lag_seconds[15m]) < +Inf
            )
            or (
              metastore_proxy:age_unknown
              and on (namespace, job, database) last_over_time(ALERTS{alertname="MetastoreProxyCacheStale", alertstate="firing"}[15m])
            )
          )

      # 1 while a node has a saved or waiting cache, and otherwise 0. Absent while it cannot be scraped.
      - record: metastore_proxy:reports_loss
        expr: |
          max by (namespace, job, instance, database) (
            metastore_proxy_cache_saved_files > bool 0 or metastore_proxy_problem{problem="cache_waiting"}
          )

      # Present for each node that has data which its database has lost. There are four cases:
      #
      #   1. The node has saved its cache.
      #   2. Its cache has waited for a minute. A shorter wait is normal in a move to another database.
      #   3. Its cache is waiting, and the incident has already paged.
      #   4. It was the last node to report the loss, and cannot be scraped. It counts while it is a target, and
      #      for ten more minutes, in which its volume may return in a pod with another name or address.
      - record: metastore_proxy:holds_lost_data
        expr: |
          group by (namespace, job, instance, database) (
            metastore_proxy_cache_saved_files > 0
            or (
              metastore_proxy:reports_loss == 1
              and metastore_proxy:reports_loss offset 1m == 1
              and min_over_time(metastore_proxy:reports_loss[1m]) == 1
            )
            or (
              metastore_proxy:reports_loss == 1
              and on (namespace, job, database)
                ALERTS{alertname=~"MetastoreProxy(SearchesFailing|WritesFailing|DatabaseLostData|CacheStale|HighErrorRate)", alertstate="firing"}
            )
            or (
              metastore_proxy:holds_lost_data
              unless metastore_proxy:reports_loss
              unless on (namespace, job, database) metastore_proxy:reports_loss == 1
              and on (namespace, job, instance)
                (last_over_time(metastore_proxy:reports_loss[10m]) or min_over_time(up[10m]) == 0)
            )
          )

      # Per Quickwit node

      # The share of a node's calls for index and split lists that fail or time out. The `kind` of these
      # series is `client`, and Prometheus renames that label if the target has one too.
      - record: metastore_proxy:failed_lists:ratio_rate2m
        expr: |
          sum by (namespace, job, instance, metastore_kind) (rate(quickwit_grpc_requests_total{
            kind!="server", exported_kind!="server", rpc=~"list_indexes_metadata|list_splits", status!="success"
          }[2m]))
          /
          sum by (namespace, job, instance, metastore_kind) (rate(quickwit_grpc_requests_total{
            kind!="server", exported_kind!="server", rpc=~"list_indexes_metadata|list_splits"
          }[2m]))

      # Streaks of failures in Quickwit, whose calls can be too rare for a rate
      #
      # A streak starts with a failed call. It ends with a success, or after ten minutes without another failure.
      # Each RPC has its own, because one can keep failing while the call before it succeeds.

      # The current time, for each counter that has changed in the last minute. Quickwit creates a counter
      # with its first call, which `increase` would miss. `last_over_time` bridges failed scrapes.
      - record: metastore_proxy:recent_call:timestamp
        expr: |
          timestamp(
            quickwit_grpc_requests_total{rpc=~"list_indexes_metadata|list_splits|open_shards|acquire_shards|stage_splits|publish_splits"} > 0
            unless quickwit_grpc_requests_total == last_over_time(quickwit_grpc_requests_total{metastore_kind!=""}[10m] offset 1m)
          )

      - record: metastore_proxy:recent_search:timestamp
        expr: |
          timestamp(
            quickwit_search_root_search_requests_total > 0
            unless quickwit_search_root_search_requests_total == last_over_time(quickwit_search_root_search_requests_total[10m] offset 1m)
          )

      # The failed calls that count for QuickwitSearchesFailing, which explains the conditions.
      - record: metastore_proxy:failed_list:timestamp
        expr: |
          max by (namespace, job, instance, metastore_kind, rpc) (
            metastore_proxy:recent_call:timestamp{kind!="server", exported_kind!="server", rpc=~"list_.+", status!="success"}
          )
          and on (namespace, job, instance, metastore_kind) (
            metastore_proxy:recent_call:timestamp{metastore_kind="read_replica"}
            or (
              metastore_proxy:recent_call:timestamp{metastore_kind="primary"}
              and on (namespace, job, instance) metastore_proxy:recent_search:timestamp{status=~"plan-error|plan-cancelled"}
              unless on (namespace, job, instance) quickwit_grpc_requests_total{metastore_kind="read_replica"}
            )
          )

      # When a searcher's streak started. The last line ends the streak of a pod that is no longer a target.
      - record: metastore_proxy:first_failed_list:timestamp
        expr: |
          (metastore_proxy:first_failed_list:timestamp or metastore_proxy:failed_list:timestamp)
          and last_over_time(metastore_proxy:failed_list:timestamp[10m])
          unless on (namespace, job, instance, metastore_kind, rpc) metastore_proxy:recent_call:timestamp{status="success"}
          unless on (namespace, job, instance) metastore_proxy:recent_search:timestamp{status="success"}
          unless on (namespace, job, instance) (last_over_time(up[10m]) unless up)

      # The time from the first failure of a searcher's streak to the latest.
      - record: metastore_proxy:failed_lists:streak_seconds
        expr: last_over_time(metastore_proxy:failed_list:timestamp[10m]) - metastore_proxy:first_failed_list:timestamp

      # The same three rules for QuickwitWritesFailing. Any published split ends a cluster's streaks.
      - record: metastore_proxy:failed_write:timestamp
        expr: |
          max by (namespace, job, rpc) (
            metastore_proxy:recent_call:timestamp{
              metastore_kind="primary", kind!="client", exported_kind!="client", rpc!~"list_.+", status!="success"
            }
            unless on (namespace, job, instance) last_over_time(metastore_proxy_build_info[3m])
          )

      - record: metastore_proxy:first_failed_write:timestamp
        expr: |
          (metastore_proxy:first_failed_write:timestamp or metastore_proxy:failed_write:timestamp)
          and last_over_time(metastore_proxy:failed_write:timestamp[10m])
          unless on (namespace, job, rpc) metastore_proxy:recent_call:timestamp{status="success"}
          unless on (namespace, job) metastore_proxy:recent_call:timestamp{rpc="publish_splits", status="success"}

      - record: metastore_proxy:failed_writes:streak_seconds
        expr: last_over_time(metastore_proxy:failed_write:timestamp[10m]) - metastore_proxy:first_failed_write:timestamp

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

      # Quickwit's own metastore nodes export no readiness, so they are seen as the backends of other nodes.
      # One that is only busy is still `eligible`, and one that is `ejected` from reads still passes its probes.
      # Our primary nodes stay ready while the tables are locked, so only their probes count then.
      # The last `or` covers a node that has no backends left; no node of a search-only cluster exports that metric.
      - record: metastore_proxy:ready_primary_nodes:count
        expr: |
          max by (namespace, job) (
            (
              metastore_proxy:ready_nodes:count{role="metastore"}
              unless on (namespace, job) (
                metastore_proxy_problem{problem="lock_wait"}
                and on (namespace, job) metastore_proxy_backend_eligibility{backend_role="primary", reason="no_database"} == 1
              )
            )
            or sum by (namespace, job, instance) (metastore_proxy_backend_eligibility{backend_role="primary", reason=~"eligible|ejected"})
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
