# Run with: promtool test rules config/prometheus/tests/routing.yml
# Of each alert the case that it is for, the minute before it has lasted, and a near miss.

rule_files: [../../helm/metastore-proxy/rules/recording.yml, ../../helm/metastore-proxy/rules/alerts.yml]
evaluation_interval: 1m
# What is recorded comes before what looks at it, as in a server after one turn.
group_eval_order: [metastore-proxy-routes, metastore-proxy-routing]

tests:
  - name: 'MetastoreProxyNoPrimary: the only primary is down'
    interval: 1m
    input_series:
      - series: 'metastore_proxy_backend_eligibility{job="metastore-proxy", instance="router:7280", backend="metastore:7281", backend_role="primary", reason="eligible"}'
        values: 1 0x20
      - series: 'metastore_proxy_backend_eligibility{job="metastore-proxy", instance="router:7280", backend="metastore:7281", backend_role="primary", reason="down"}'
        values: 0 1x20
      - series: 'metastore_proxy_fallbacks_in_flight{job="metastore-proxy", instance="router:7280"}'
        values: 10x20
    alert_rule_test:
      - alertname: MetastoreProxyNoPrimary
        eval_time: 1m
        exp_alerts: []
      - alertname: MetastoreProxyNoPrimary
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: metastore-proxy, instance: 'router:7280'}
            exp_annotations:
              summary: 'router:7280 has no primary to send calls to'
              description: 'Writes fail, and reads have nothing to fall back to. Ask: metastore-proxy status --node router:7280'
              runbook_url: 'config/prometheus/RUNBOOK.md#metastoreproxynoprimary'
  - name: 'MetastoreProxyNoPrimary: the cluster has none any more'
    interval: 1m
    input_series:
      - series: 'metastore_proxy_backend_eligibility{job="metastore-proxy", instance="router:7280", backend="metastore:7281", backend_role="primary", reason="eligible"}'
        values: 1x3 stale
      - series: 'metastore_proxy_fallbacks_in_flight{job="metastore-proxy", instance="router:7280"}'
        values: 10x20
    alert_rule_test:
      - alertname: MetastoreProxyNoPrimary
        eval_time: 4m
        exp_alerts: []
      - alertname: MetastoreProxyNoPrimary
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, job: metastore-proxy, instance: 'router:7280'}
            exp_annotations:
              summary: 'router:7280 has no primary to send calls to'
              description: 'Writes fail, and reads have nothing to fall back to. Ask: metastore-proxy status --node router:7280'
              runbook_url: 'config/prometheus/RUNBOOK.md#metastoreproxynoprimary'
  - name: 'MetastoreProxyNoPrimary: one of two is down'
    interval: 1m
    input_series:
      - series: 'metastore_proxy_backend_eligibility{job="metastore-proxy", instance="router:7280", backend="metastore:7281", backend_role="primary", reason="eligible"}'
        values: 0x20
      - series: 'metastore_proxy_backend_eligibility{job="metastore-proxy", instance="router:7280", backend="metastore-2:7281", backend_role="primary", reason="eligible"}'
        values: 1x20
      - series: 'metastore_proxy_fallbacks_in_flight{job="metastore-proxy", instance="router:7280"}'
        values: 10x20
    alert_rule_test:
      - alertname: MetastoreProxyNoPrimary
        eval_time: 5m
        exp_alerts: []
  - name: 'MetastoreProxyNoEligibleReplica: both replicas are down'
    interval: 1m
    input_series:
      - series: 'metastore_proxy_backend_eligibility{job="metastore-proxy", instance="router:7280", backend="replica-1:7281", backend_role="replica", reason="eligible"}'
        values: 1 0x20
      - series: 'metastore_proxy_backend_eligibility{job="metastore-proxy", instance="router:7280", backend="replica-2:7281", backend_role="replica", reason="eligible"}'
        values: 1 0x20
      - series: 'metastore_proxy_fallbacks_in_flight{job="metastore-proxy", instance="router:7280"}'
        values: 10x90
    alert_rule_test:
      - alertname: MetastoreProxyNoEligibleReplica
        eval_time: 2m
        exp_alerts: []
      - alertname: MetastoreProxyNoEligibleReplica
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: metastore-proxy, instance: 'router:7280'}
            exp_annotations:
              summary: 'router:7280 has no eligible replica: the primary takes its reads'
              description: 'Past `proxy.fallback_concurrency` reads are stale or fail. Ask: metastore-proxy status --node router:7280'
              runbook_url: 'config/prometheus/RUNBOOK.md#metastoreproxynoeligiblereplica'
  - name: 'MetastoreProxyNoEligibleReplica: both have left the cluster'
    interval: 1m
    input_series:
      - series: 'metastore_proxy_backend_eligibility{job="metastore-proxy", instance="router:7280", backend="replica-1:7281", backend_role="replica", reason="eligible"}'
        values: 1x3 stale
      - series: 'metastore_proxy_backend_eligibility{job="metastore-proxy", instance="router:7280", backend="replica-2:7281", backend_role="replica", reason="eligible"}'
        values: 1x3 stale
      - series: 'metastore_proxy_fallbacks_in_flight{job="metastore-proxy", instance="router:7280"}'
        values: 10x90
    alert_rule_test:
      - alertname: MetastoreProxyNoEligibleReplica
        eval_time: 5m
        exp_alerts: []
      - alertname: MetastoreProxyNoEligibleReplica
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, job: metastore-proxy, instance: 'router:7280'}
            exp_annotations:
              summary: 'router:7280 has no eligible replica: the primary takes its reads'
              description: 'Past `proxy.fallback_concurrency` reads are stale or fail. Ask: metastore-proxy status --node router:7280'
              runbook_url: 'config/prometheus/RUNBOOK.md#metastoreproxynoeligiblereplica'
  - name: 'MetastoreProxyNoEligibleReplica: one of two has left'
    interval: 1m
    input_series:
      - series: 'metastore_proxy_backend_eligibility{job="metastore-proxy", instance="router:7280", backend="replica-1:7281", backend_role="replica", reason="eligible"}'
        values: 1x20
      - series: 'metastore_proxy_backend_eligibility{job="metastore-proxy", instance="router:7280", backend="replica-2:7281", backend_role="replica", reason="eligible"}'
        values: 1x3 stale
      - series: 'metastore_proxy_fallbacks_in_flight{job="metastore-proxy", instance="router:7280"}'
        values: 10x90
    alert_rule_test:
      - alertname: MetastoreProxyNoEligibleReplica
        eval_time: 10m
        exp_alerts: []
  - name: 'MetastoreProxyNoEligibleReplica: a router that never had a replica, and one that is gone itself'
    interval: 1m
    input_series:
      - series: 'metastore_proxy_fallbacks_in_flight{job="metastore-proxy", instance="router:7280"}'
        values: 10x20
      - series: 'metastore_proxy_backend_eligibility{job="metastore-proxy", instance="router-2:7280", backend="replica-1:7281", backend_role="replica", reason="eligible"}'
        values: 1x3 stale
      - series: 'metastore_proxy_fallbacks_in_flight{job="metastore-proxy", instance="router-2:7280"}'
        values: 10x3 stale
    alert_rule_test:
      - alertname: MetastoreProxyNoEligibleReplica
        eval_time: 10m
        exp_alerts: []
  - name: 'MetastoreProxyFallbackShare: every fifth read'
    interval: 1m
    input_series:
      - series: 'metastore_proxy_routed_requests_total{job="metastore-proxy", instance="router:7280", rpc="list_splits", route="replica", backend_role="replica", code="ok"}'
        values: 0+48x30
      - series: 'metastore_proxy_routed_requests_total{job="metastore-proxy", instance="router:7280", rpc="list_splits", route="fallback", backend_role="primary", code="ok"}'
        values: 0+12x30
      - series: 'metastore_proxy_routed_requests_total{job="metastore-proxy", instance="router:7280", rpc="list_splits", route="primary", backend_role="primary", code="ok"}'
        values: 0+600x30
      - series: 'metastore_proxy_fallbacks_limit{job="metastore-proxy", instance="router:7280"}'
        values: 32x30
    alert_rule_test:
      - alertname: MetastoreProxyFallbackShare
        eval_time: 10m
        exp_alerts: []
      - alertname: MetastoreProxyFallbackShare
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: metastore-proxy, instance: 'router:7280'}
            exp_annotations:
              summary: 'The primary takes 20% of the reads of router:7280 in place of replicas'
              description: 'Replicas are down, over their bound or overloaded, and the primary''s database pays for it.'
              runbook_url: 'config/prometheus/RUNBOOK.md#metastoreproxyfallbackshare'
  - name: 'MetastoreProxyFallbackShare: every twelfth read, and calls that belong to the primary'
    interval: 1m
    input_series:
      - series: 'metastore_proxy_routed_requests_total{job="metastore-proxy", instance="router:7280", rpc="list_splits", route="replica", backend_role="replica", code="ok"}'
        values: 0+55x30
      - series: 'metastore_proxy_routed_requests_total{job="metastore-proxy", instance="router:7280", rpc="list_splits", route="fallback", backend_role="primary", code="ok"}'
        values: 0+5x30
      - series: 'metastore_proxy_routed_requests_total{job="metastore-proxy", instance="router:7280", rpc="list_splits", route="primary", backend_role="primary", code="ok"}'
        values: 0+600x30
      - series: 'metastore_proxy_fallbacks_limit{job="metastore-proxy", instance="router:7280"}'
        values: 32x30
    alert_rule_test:
      - alertname: MetastoreProxyFallbackShare
        eval_time: 20m
        exp_alerts: []
  - name: 'MetastoreProxyFallbackShare: all reads, of a router that has no replicas'
    interval: 1m
    input_series:
      - series: 'metastore_proxy_routed_requests_total{job="metastore-proxy", instance="router:7280", rpc="list_splits", route="fallback", backend_role="primary", code="ok"}'
        values: 0+60x30
      - series: 'metastore_proxy_fallbacks_limit{job="metastore-proxy", instance="router:7280"}'
        values: Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf
    alert_rule_test:
      - alertname: MetastoreProxyFallbackShare
        eval_time: 20m
        exp_alerts: []
  - name: 'MetastoreProxyPrimaryCapSaturated: all that the primary may take'
    interval: 1m
    input_series:
      - series: 'metastore_proxy_fallbacks_in_flight{job="metastore-proxy", instance="router:7280"}'
        values: 32x20
      - series: 'metastore_proxy_fallbacks_limit{job="metastore-proxy", instance="router:7280"}'
        values: 32x20
    alert_rule_test:
      - alertname: MetastoreProxyPrimaryCapSaturated
        eval_time: 1m
        exp_alerts: []
      - alertname: MetastoreProxyPrimaryCapSaturated
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: metastore-proxy, instance: 'router:7280'}
            exp_annotations:
              summary: 'router:7280 uses 100% of what the primary may take in place of replicas'
              description: 'Past the limit reads are stale or fail. Bring replicas back before you raise `proxy.fallback_concurrency`.'
              runbook_url: 'config/prometheus/RUNBOOK.md#metastoreproxyprimarycapsaturated'
  - name: 'MetastoreProxyPrimaryCapSaturated: most of it, and a router without replicas'
    interval: 1m
    input_series:
      - series: 'metastore_proxy_fallbacks_in_flight{job="metastore-proxy", instance="router:7280"}'
        values: 28x20
      - series: 'metastore_proxy_fallbacks_limit{job="metastore-proxy", instance="router:7280"}'
        values: 32x20
      - series: 'metastore_proxy_fallbacks_in_flight{job="metastore-proxy", instance="router-2:7280"}'
        values: 500x20
      - series: 'metastore_proxy_fallbacks_limit{job="metastore-proxy", instance="router-2:7280"}'
        values: Inf Inf Inf Inf Inf Inf Inf
    alert_rule_test:
      - alertname: MetastoreProxyPrimaryCapSaturated
        eval_time: 5m
        exp_alerts: []
  - name: 'MetastoreProxyReadsRefused: thirty a minute'
    interval: 1m
    input_series:
      - series: 'metastore_proxy_fallbacks_rejected_total{job="metastore-proxy", instance="router:7280", rpc="list_splits"}'
        values: 0+30x30
    alert_rule_test:
      - alertname: MetastoreProxyReadsRefused
        eval_time: 1m
        exp_alerts: []
      - alertname: MetastoreProxyReadsRefused
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: metastore-proxy, instance: 'router:7280'}
            exp_annotations:
              summary: 'router:7280 refuses 0.5 reads a second'
              description: 'No replica is eligible and the primary takes no more: searches fail.'
              runbook_url: 'config/prometheus/RUNBOOK.md#metastoreproxyreadsrefused'
  - name: 'MetastoreProxyReadsRefused: none since a while'
    interval: 1m
    input_series:
      - series: 'metastore_proxy_fallbacks_rejected_total{job="metastore-proxy", instance="router:7280", rpc="list_splits"}'
        values: 0+30x15 450x30
    alert_rule_test:
      - alertname: MetastoreProxyReadsRefused
        eval_time: 30m
        exp_alerts: []
  - name: 'MetastoreProxyStaleAnswers: thirty a minute'
    interval: 1m
    input_series:
      - series: 'metastore_proxy_stale_responses_total{job="metastore-proxy", instance="router:7280", rpc="list_splits"}'
        values: 0+30x30
    alert_rule_test:
      - alertname: MetastoreProxyStaleAnswers
        eval_time: 2m
        exp_alerts: []
      - alertname: MetastoreProxyStaleAnswers
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: warning, job: metastore-proxy, instance: 'router:7280'}
            exp_annotations:
              summary: 'router:7280 answers 0.5 reads a second with data over the bound'
              description: 'Replicas are too old and no primary can take the reads. `proxy.serve_stale: false` would fail them instead.'
              runbook_url: 'config/prometheus/RUNBOOK.md#metastoreproxystaleanswers'
  - name: 'MetastoreProxyStaleAnswers: none since a while'
    interval: 1m
    input_series:
      - series: 'metastore_proxy_stale_responses_total{job="metastore-proxy", instance="router:7280", rpc="list_splits"}'
        values: 0+30x15 450x30
    alert_rule_test:
      - alertname: MetastoreProxyStaleAnswers
        eval_time: 30m
        exp_alerts: []
  - name: 'MetastoreProxyEjectionFlapping: four times within a quarter of an hour'
    interval: 1m
    input_series:
      - series: 'metastore_proxy_backend_ejections_total{job="metastore-proxy", instance="router:7280", backend="replica-1:7281", backend_role="replica"}'
        values: 0 0 1 1 1 2 2 2 3 3 3 4x20
    alert_rule_test:
      - alertname: MetastoreProxyEjectionFlapping
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, backend: 'replica-1:7281', backend_role: replica, job: metastore-proxy, instance: 'router:7280'}
            exp_annotations:
              summary: 'router:7280 has ejected replica-1:7281 4 times in 15 minutes'
              description: 'It comes back, fails again and is ejected again: it is ill but passes its health checks.'
              runbook_url: 'config/prometheus/RUNBOOK.md#metastoreproxyejectionflapping'
  - name: 'MetastoreProxyEjectionFlapping: twice, as when a node is restarted'
    interval: 1m
    input_series:
      - series: 'metastore_proxy_backend_ejections_total{job="metastore-proxy", instance="router:7280", backend="replica-1:7281", backend_role="replica"}'
        values: 0 0 1 1 2x30
    alert_rule_test:
      - alertname: MetastoreProxyEjectionFlapping
        eval_time: 15m
        exp_alerts: []
  - name: 'MetastoreProxyTargetUnresolved: its name is gone'
    interval: 1m
    input_series:
      - series: 'metastore_proxy_resolve_failures_total{job="metastore-proxy", instance="router:7280"}'
        values: 0+6x30
    alert_rule_test:
      - alertname: MetastoreProxyTargetUnresolved
        eval_time: 5m
        exp_alerts: []
      - alertname: MetastoreProxyTargetUnresolved
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: metastore-proxy, instance: 'router:7280'}
            exp_annotations:
              summary: 'A target''s name has not resolved 60 times in ten minutes at router:7280'
              description: 'The backends that it last stood for are kept; new ones are not found.'
              runbook_url: 'config/prometheus/RUNBOOK.md#metastoreproxytargetunresolved'
  - name: 'MetastoreProxyTargetUnresolved: a name server was restarted'
    interval: 1m
    input_series:
      - series: 'metastore_proxy_resolve_failures_total{job="metastore-proxy", instance="router:7280"}'
        values: 0x11 1 2 3x30
    alert_rule_test:
      - alertname: MetastoreProxyTargetUnresolved
        eval_time: 19m
        exp_alerts: []
