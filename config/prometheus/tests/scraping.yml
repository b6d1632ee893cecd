# Run with `promtool test rules`. Each check lists every alert that fires, so an extra one fails it.
rule_files:
  - ../../helm/metastore-proxy/rules/recording.yml
  - ../../helm/metastore-proxy/rules/alerts.yml
group_eval_order: [metastore-proxy-recording, metastore-proxy-critical, metastore-proxy-warning]

tests:
  - name: A target's own role label does not hide an outage
    interval: 1m
    input_series:
      - series: metastore_proxy_build_info{job="a", instance="primary-1", role="db", exported_role="metastore", version="v1", exported_version="1.1.0"}
        values: 1x20
      - series: metastore_proxy_ready{job="a", instance="primary-1", role="db", version="v1"}
        values: 0+0x20
      # With honor_labels, the node's label wins only on the series that has one.
      - series: metastore_proxy_build_info{job="b", instance="replica-1", role="metastore_read_replica"}
        values: 1x20
      - series: metastore_proxy_ready{job="b", instance="replica-1", role="db"}
        values: 0+0x20
    promql_expr_test:
      - expr: &firing count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="MetastoreProxySearchesFailing", severity="critical"}', value: 1}
          - {labels: '{alertname="MetastoreProxyWritesFailing", severity="critical"}', value: 1}

  - name: Other pods in a job that is driven by annotations do not count
    interval: 1m
    input_series:
      - series: metastore_proxy_build_info{job="kubernetes-pods", namespace="quickwit", instance="replica-1", role="metastore_read_replica"}
        values: 1x20
      - series: metastore_proxy_ready{job="kubernetes-pods", namespace="quickwit", instance="replica-1"}
        values: 1x20
      - series: up{job="kubernetes-pods", namespace="quickwit", instance="other"}
        values: 0+0x20
      - series: quickwit_grpc_requests_total{job="kubernetes-pods", namespace="quickwit", instance="quickwit-metastore", grpc_service="metastore", kind="server", rpc="list_splits", code="internal"}
        values: 0+60x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples: []

  - name: A node that has never started is recognized by its job or pod label
    interval: 1m
    input_series:
      - series: up{job="metastore-proxy", instance="replica-1"}
        values: 0+0x20
      - series: up{job="kubernetes-pods", instance="replica-1", app_kubernetes_io_name="metastore-proxy"}
        values: 0+0x20
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="MetastoreProxyNodeUnavailable", severity="warning"}', value: 2}

  - name: Changing target labels does not break the rules
    interval: 1m
    input_series:
      - series: metastore_proxy_build_info{job="a", instance="replica-1", role="metastore_read_replica", revision="1"}
        values: 1x20
      - series: metastore_proxy_build_info{job="a", instance="replica-1", role="metastore_read_replica", revision="2"}
        values: 1x20
      - series: metastore_proxy_ready{job="a", instance="replica-1", revision="1"}
        values: 0+0x20
      - series: metastore_proxy_ready{job="a", instance="replica-1", revision="2"}
        values: 0+0x20
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="MetastoreProxySearchesFailing", severity="critical"}', value: 1}
