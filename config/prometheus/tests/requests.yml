# Run with `promtool test rules`. Each check lists every alert that fires, so an extra one fails it.
rule_files:
  - ../../helm/metastore-proxy/rules/recording.yml
  - ../../helm/metastore-proxy/rules/alerts.yml
group_eval_order: [metastore-proxy-recording, metastore-proxy-critical, metastore-proxy-warning]

tests:
  - name: Client errors do not count
    interval: 1m
    input_series:
      - series: metastore_proxy_build_info{job="a", instance="replica-1", role="metastore_read_replica"}
        values: 1x20
      - series: metastore_proxy_ready{job="a", instance="replica-1"}
        values: 1x20
      - series: quickwit_grpc_requests_total{job="a", instance="replica-1", grpc_service="metastore", kind="server", metastore_kind="read_replica", rpc="index_metadata", code="not_found"}
        values: 0+60x20
    promql_expr_test:
      - expr: &firing count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []

  - name: A short burst of errors does not page
    interval: 1m
    input_series:
      - series: metastore_proxy_build_info{job="a", instance="replica-1", role="metastore_read_replica"}
        values: 1x20
      - series: metastore_proxy_ready{job="a", instance="replica-1"}
        values: 1x20
      - series: quickwit_grpc_requests_total{job="a", instance="replica-1", grpc_service="metastore", kind="server", metastore_kind="read_replica", rpc="list_splits", code="unavailable"}
        values: 0 500x20
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples: []

  - name: Search traffic does not hide failing writes
    interval: 1m
    input_series:
      - series: metastore_proxy_build_info{job="a", instance="replica-1", role="metastore_read_replica"}
        values: 1x20
      - series: metastore_proxy_ready{job="a", instance="replica-1"}
        values: 1x20
      - series: metastore_proxy_build_info{job="a", instance="primary-1", role="metastore"}
        values: 1x20
      - series: metastore_proxy_ready{job="a", instance="primary-1"}
        values: 1x20
      - series: quickwit_grpc_requests_total{job="a", instance="replica-1", grpc_service="metastore", kind="server", metastore_kind="read_replica", rpc="list_splits", code="ok"}
        values: 0+60000x20
      - series: quickwit_grpc_requests_total{job="a", instance="primary-1", grpc_service="metastore", kind="server", metastore_kind="primary", rpc="publish_splits", code="internal"}
        values: 0+60x20
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyHighErrorRate", severity="critical"}', value: 1}

  - name: Failing searches page even while writes are unavailable
    interval: 1m
    input_series:
      - series: metastore_proxy_build_info{job="a", instance="replica-1", role="metastore_read_replica"}
        values: 1x20
      - series: metastore_proxy_ready{job="a", instance="replica-1"}
        values: 1x20
      - series: metastore_proxy_problem{job="a", instance="primary-1", problem="database_read_only", kind="writes_rejected"}
        values: 1x20
      - series: quickwit_grpc_requests_total{job="a", instance="replica-1", grpc_service="metastore", kind="server", metastore_kind="read_replica", rpc="list_splits", code="internal"}
        values: 0+60x20
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyHighErrorRate", severity="critical"}', value: 1}
          - {labels: '{alertname="MetastoreProxyWritesFailing", severity="critical"}', value: 1}

  - name: Occasional fallback is normal
    interval: 1m
    input_series:
      - series: metastore_proxy_routed_requests_total{job="a", instance="router", route="fallback", code="ok"}
        values: 0+30x20
      - series: quickwit_grpc_requests_total{job="a", instance="router", grpc_service="metastore", kind="server", metastore_kind="router", rpc="list_splits", code="ok"}
        values: 0+600x20
      - series: metastore_proxy_fallbacks_limit{job="a", instance="router"}
        values: 32x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples: []

  - name: Sustained fallback is a warning
    interval: 1m
    input_series:
      - series: metastore_proxy_routed_requests_total{job="a", instance="router", route="fallback", code="ok"}
        values: 0+120x20
      - series: quickwit_grpc_requests_total{job="a", instance="router", grpc_service="metastore", kind="server", metastore_kind="router", rpc="list_splits", code="ok"}
        values: 0+600x20
      - series: metastore_proxy_fallbacks_limit{job="a", instance="router"}
        values: 32x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyReadsOnPrimary", severity="warning"}', value: 1}

  - name: Load shedding is overload
    interval: 1m
    input_series:
      - series: metastore_proxy_shed_requests_total{job="a", instance="replica-1"}
        values: 0+60x20
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyOverloaded", severity="warning"}', value: 1}

  - name: Waiting for connections is overload
    interval: 1m
    input_series:
      - series: metastore_proxy_pool_wait_seconds_bucket{job="a", instance="replica-1", le="0.1"}
        values: 0+0x20
      - series: metastore_proxy_pool_wait_seconds_bucket{job="a", instance="replica-1", le="0.5"}
        values: 0+60x20
      - series: metastore_proxy_pool_wait_seconds_bucket{job="a", instance="replica-1", le="+Inf"}
        values: 0+60x20
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyOverloaded", severity="warning"}', value: 1}

  - name: A slow event loop is overload
    interval: 1m
    input_series:
      - series: metastore_proxy_event_loop_lag_seconds_bucket{job="a", instance="replica-1", le="0.5"}
        values: 0+0x20
      - series: metastore_proxy_event_loop_lag_seconds_bucket{job="a", instance="replica-1", le="2.0"}
        values: 0+60x20
      - series: metastore_proxy_event_loop_lag_seconds_bucket{job="a", instance="replica-1", le="+Inf"}
        values: 0+60x20
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyOverloaded", severity="warning"}', value: 1}

  - name: Repeated ejections are a warning
    interval: 1m
    input_series:
      - series: metastore_proxy_backend_ejections_total{job="a", instance="router"}
        values: 0+1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyBackendUnhealthy", severity="warning"}', value: 1}

  - name: Repeated DNS failures are a warning
    interval: 1m
    input_series:
      - series: metastore_proxy_resolve_failures_total{job="a", instance="router"}
        values: 0+60x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyBackendUnhealthy", severity="warning"}', value: 1}

  - name: A backend on a foreign database is a warning
    interval: 1m
    input_series:
      - series: metastore_proxy_backend_eligibility{job="a", instance="router", backend="peer", backend_role="replica", reason="foreign"}
        values: 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyBackendUnhealthy", severity="warning"}', value: 1}

  - name: A ready replica node that a peer cannot reach is a warning
    interval: 1m
    input_series:
      - &replica_down
        series: metastore_proxy_backend_eligibility{job="a", instance="router", backend="peer", backend_role="replica", reason="down"}
        values: 1x20
      - series: metastore_proxy_ready{job="a", instance="replica-1"}
        values: 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyBackendUnhealthy", severity="warning"}', value: 1}

  - name: A replica node that is reported as unavailable is not also an unhealthy backend
    interval: 1m
    input_series:
      - *replica_down
      - series: up{job="a", instance="replica-1", app_kubernetes_io_name="metastore-proxy"}
        values: 0x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyNodeUnavailable", severity="warning"}', value: 1}
