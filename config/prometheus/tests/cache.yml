# Run with `promtool test rules`. Each check lists every alert that fires, so an extra one fails it.
rule_files:
  - ../../helm/metastore-proxy/rules/recording.yml
  - ../../helm/metastore-proxy/rules/alerts.yml
group_eval_order: [metastore-proxy-recording, metastore-proxy-critical, metastore-proxy-warning]

tests:
  - name: The initial load does not alert
    interval: 1m
    input_series:
      - series: metastore_proxy_cache_available{job="a", instance="replica-1"}
        values: 0+0x5 1x15
    promql_expr_test:
      - expr: &firing count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 11m
        exp_samples: []

  - name: A saved cache pages immediately, and says what is missing
    interval: 1m
    input_series:
      - series: metastore_proxy_cache_saved_files{job="a", instance="replica-1"}
        values: 0 0 1 1 0 0
      - series: metastore_proxy_cache_saved_files{job="a", instance="replica-2"}
        values: 0x5
      - series: metastore_proxy_cache_saved_missing{job="a", instance="replica-1", kind="indexes"}
        values: _ _ 1 1 stale
      - series: metastore_proxy_cache_saved_missing{job="a", instance="replica-1", kind="splits"}
        values: _ _ 12 12 stale
      - series: metastore_proxy_cache_saved_missing{job="a", instance="replica-1", kind="documents"}
        values: _ _ 59000000 59000000 stale
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyDatabaseLostData", severity="critical"}', value: 1}
      - expr: *firing
        eval_time: 6m
        exp_samples: []
    alert_rule_test:
      - alertname: MetastoreProxyDatabaseLostData
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: a, severity: critical}
            exp_annotations:
              summary: The database may have lost data that 1 node(s) have cached
              description: >-
                Export the caches with `cache save` before any replica pod is replaced.
                Missing, at most: 59000000 documents. 1 indexes. 12 splits. Nodes: replica-1
              runbook_url: config/prometheus/RUNBOOK.md#metastoreproxydatabaselostdata

  - name: Unknown lag pages only after 15 minutes
    interval: 1m
    input_series:
      - series: metastore_proxy_cache_lag_seconds{job="a", instance="replica-1"}
        values: Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf
      - series: metastore_proxy_problem{job="a", instance="replica-1", problem="lag_unknown", kind="staleness"}
        values: 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 14m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyReplicationLag", severity="warning"}', value: 1}
      - expr: *firing
        eval_time: 17m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyCacheStale", severity="critical"}', value: 1}
          - {labels: '{alertname="MetastoreProxyReplicationLag", severity="warning"}', value: 1}

  - name: Unknown lag is normal without proxy.max_lag
    interval: 1m
    input_series:
      - series: metastore_proxy_cache_lag_seconds{job="a", instance="replica-1"}
        values: &unknown Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf
      - series: metastore_proxy_replica_lag_seconds{job="a", instance="replica-1"}
        values: *unknown
    promql_expr_test:
      - expr: *firing
        eval_time: 19m
        exp_samples: []

  - name: A stale cache pages only where it is being read
    interval: 1m
    input_series:
      - series: metastore_proxy_cache_lag_seconds{job="a", instance="replica-1"}
        values: 0+60x20
      - series: metastore_proxy_cache_hits_total{job="a", instance="replica-1"}
        values: 7+0x20
      - series: metastore_proxy_cache_lag_seconds{job="b", instance="replica-1"}
        values: 0+60x20
      - series: metastore_proxy_cache_hits_total{job="b", instance="replica-1"}
        values: 0+60x20
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS)
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyCacheStale", job="b"}', value: 1}

  - name: Alerts name the database, and one database does not mask another
    interval: 1m
    input_series:
      - series: metastore_proxy_problem{job="a", instance="replica-1", database="payments", problem="database_unreachable", kind="database_outage"}
        values: 1x20
      - series: metastore_proxy_problem{job="a", instance="replica-1", database="payments", problem="data_stale", kind="staleness"}
        values: 1x20
      - series: metastore_proxy_cache_lag_seconds{job="a", instance="replica-1", database="payments"}
        values: 0+60x20
      - series: metastore_proxy_cache_available{job="a", instance="replica-1", database="platform"}
        values: 0+0x20
    promql_expr_test:
      - expr: count by (alertname, database) (ALERTS)
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyCacheStale", database="payments"}', value: 1}
          - {labels: '{alertname="MetastoreProxyDatabaseUnavailable", database="payments"}', value: 1}
          - {labels: '{alertname="MetastoreProxyCacheUnavailable", database="platform"}', value: 1}
    alert_rule_test:
      - alertname: MetastoreProxyDatabaseUnavailable
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: a, database: payments, severity: warning}
            exp_annotations:
              summary: 1 node(s) cannot use the database payments
              description: "Replica nodes forward searches or serve them from their cache. Nodes: replica-1"
              runbook_url: config/prometheus/RUNBOOK.md#metastoreproxydatabaseunavailable

  - name: A node whose caches are nearly full counts once, unless that is brief
    interval: 1m
    input_series:
      - series: metastore_proxy_problem{job="a", instance="replica-1", database="payments", problem="cache_nearly_full", kind="other"}
        values: 1x20
      - series: metastore_proxy_problem{job="a", instance="replica-1", database="platform", problem="cache_nearly_full", kind="other"}
        values: 1x20
      - series: metastore_proxy_problem{job="b", instance="replica-1", problem="cache_nearly_full", kind="other"}
        values: 1x5 stale
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyCacheNearlyFull", severity="warning"}', value: 1}
    alert_rule_test:
      - alertname: MetastoreProxyCacheNearlyFull
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: a, severity: warning}
            exp_annotations:
              summary: The cache is short of space on 1 node(s)
              description: Raise the size limit, and enlarge the volume if necessary. After a loss of data, a node needs room for two caches.
              runbook_url: config/prometheus/RUNBOOK.md#metastoreproxycachenearlyfull

  - name: Nodes without a cache are named in one alert
    interval: 1m
    input_series:
      - series: metastore_proxy_cache_available{job="a", instance="replica-1"}
        values: 0+0x20
      - series: metastore_proxy_cache_available{job="a", instance="replica-2"}
        values: 0+0x20
      - series: metastore_proxy_cache_available{job="a", instance="replica-3"}
        values: 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyCacheUnavailable", severity="warning"}', value: 1}
    alert_rule_test:
      - alertname: MetastoreProxyCacheUnavailable
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: a, severity: warning}
            exp_annotations:
              summary: The cache is unavailable on 2 node(s)
              description: >-
                These nodes query PostgreSQL for every search, and cannot serve through a database outage.
                Nodes: replica-1 replica-2
              runbook_url: config/prometheus/RUNBOOK.md#metastoreproxycacheunavailable

  - name: A stopped heartbeat pages, and the stale cache takes over when replication stops too
    interval: 1m
    input_series:
      - series: metastore_proxy_cache_lag_seconds{job="a", instance="replica-1"}
        values: 0+60x25
      - series: metastore_proxy_problem{job="a", instance="replica-1", problem="data_stale", kind="staleness"}
        values: 1x25
      - series: metastore_proxy_heartbeat_age_seconds{job="a", instance="replica-1"}
        values: 0+60x25
      - series: metastore_proxy_problem{job="a", instance="replica-1", problem="heartbeat_stopped", kind="other"}
        values: 1x18 stale
    promql_expr_test:
      - expr: *firing
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyHeartbeatStopped", severity="critical"}', value: 1}
      - expr: *firing
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyCacheStale", severity="critical"}', value: 1}
          - {labels: '{alertname="MetastoreProxyReplicationLag", severity="warning"}', value: 1}

  - name: A heartbeat has not stopped while another node sees it
    interval: 1m
    input_series:
      - series: metastore_proxy_cache_lag_seconds{job="a", instance="replica-1"}
        values: 0+60x20
      - series: metastore_proxy_problem{job="a", instance="replica-1", problem="data_stale", kind="staleness"}
        values: 1x20
      - series: metastore_proxy_problem{job="a", instance="replica-1", problem="heartbeat_stopped", kind="other"}
        values: 1x20
      - series: metastore_proxy_heartbeat_age_seconds{job="a", instance="replica-2"}
        values: 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyCacheStale", severity="critical"}', value: 1}
          - {labels: '{alertname="MetastoreProxyReplicationLag", severity="warning"}', value: 1}

  - name: One database's stopped heartbeat does not silence another database
    interval: 1m
    input_series:
      - series: metastore_proxy_cache_lag_seconds{job="a", instance="replica-1", database="payments"}
        values: 0+60x20
      - series: metastore_proxy_problem{job="a", instance="replica-1", problem="data_stale", kind="staleness", database="payments"}
        values: 1x20
      - series: metastore_proxy_problem{job="a", instance="replica-1", database="payments", problem="heartbeat_stopped", kind="other"}
        values: 1x20
      - series: metastore_proxy_cache_lag_seconds{job="a", instance="replica-1", database="platform"}
        values: 0+60x20
      - series: metastore_proxy_problem{job="a", instance="replica-1", problem="data_stale", kind="staleness", database="platform"}
        values: 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyHeartbeatStopped", severity="critical"}', value: 1}
          - {labels: '{alertname="MetastoreProxyCacheStale", severity="critical"}', value: 1}
          - {labels: '{alertname="MetastoreProxyReplicationLag", severity="warning"}', value: 1}

  - name: A waiting cache is not blamed on replication, and pages again once it is stale
    interval: 1m
    input_series:
      - series: metastore_proxy_cache_lag_seconds{job="a", instance="replica-1"}
        values: 0+60x20
      - series: metastore_proxy_problem{job="a", instance="replica-1", problem="data_stale", kind="staleness"}
        values: 1x20
      - series: metastore_proxy_problem{job="a", instance="replica-1", problem="cache_waiting", kind="cache_paused"}
        values: 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyDatabaseLostData", severity="critical"}', value: 1}
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyDatabaseLostData", severity="critical"}', value: 1}
          - {labels: '{alertname="MetastoreProxyCacheStale", severity="critical"}', value: 1}

  - name: An incomplete backup is a warning
    interval: 1m
    input_series:
      - series: metastore_proxy_problem{job="a", instance="replica-1", problem="cache_backup_incomplete", kind="cache_degraded"}
        values: 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyCacheDegraded", severity="warning"}', value: 1}

  - name: A cache that stops syncing is a warning even if searches bypass it, unless the database explains it
    interval: 1m
    input_series:
      - series: metastore_proxy_cache_lag_seconds{job="a", instance="replica-1"}
        values: 0+60x20
      - series: metastore_proxy_cache_hits_total{job="a", instance="replica-1"}
        values: 5x20
      - series: metastore_proxy_problem{job="a", instance="replica-1", problem="cache_storage_failed", kind="cache_storage"}
        values: 1x20
      - series: metastore_proxy_problem{job="b", instance="replica-1", problem="cache_sync_failed", kind="cache_degraded"}
        values: 1x20
      - series: metastore_proxy_problem{job="b", instance="replica-1", problem="database_unreachable", kind="database_outage"}
        values: 1x20
      - series: metastore_proxy_problem{job="c", instance="replica-1", problem="cache_sync_failed", kind="cache_degraded"}
        values: 1x20
      - series: metastore_proxy_problem{job="c", instance="replica-1", problem="lock_wait", kind="database_degraded"}
        values: 1x20
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyCacheDegraded", job="a"}', value: 1}
          - {labels: '{alertname="MetastoreProxyDatabaseUnavailable", job="b"}', value: 1}
          - {labels: '{alertname="MetastoreProxyDatabaseDegraded", job="c"}', value: 1}

  - name: A long first load alerts only once it stalls
    interval: 1m
    input_series:
      - series: metastore_proxy_ready{job="a", instance="replica-1"}
        values: 0x50
      - series: metastore_proxy_cache_available{job="a", instance="replica-1"}
        values: 0x50
      - series: metastore_proxy_problem{job="a", instance="replica-1", problem="warming_up", kind="other"}
        values: 1x50
      - series: metastore_proxy_cache_load_progress_ratio{job="a", instance="replica-1"}
        values: 0+0.02x30 0.6x20
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: []
      - expr: *firing
        eval_time: 50m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyCacheUnavailable", severity="warning"}', value: 1}
          - {labels: '{alertname="MetastoreProxyNodeUnavailable", severity="warning"}', value: 1}
