# Each alert has a section of its name in RUNBOOK.md: what it means, how to check, what to do.
#
# `severity` is `critical` where callers' calls fail or nothing is left to take the next failure, and
# `warning` where it can wait until somebody is at work. prometheus.yml says what the rules expect of
# a scrape. Put the address at which you keep the runbook into `runbook_url`:
#
#   sed -i 's|config/prometheus/RUNBOOK.md|https://wiki.example.org/metastore-proxy|' alerts.yml

groups:
  - name: metastore-proxy-nodes
    rules:
      - alert: MetastoreProxyNodeDown
        expr: |
          up == 0
          and on (namespace, job)
          group by (namespace, job) (last_over_time(metastore_proxy_build_info[1d]))
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has not answered a scrape for two minutes'
          description: 'The process is gone, hangs, or cannot be reached on its REST port. Ask it yourself: curl http://{{ $labels.instance }}/health/livez'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxynodedown
      - alert: MetastoreProxyNodeNotReady
        expr: metastore_proxy_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} runs but has not been ready for five minutes'
          description: 'It says what it waits for: curl http://{{ $labels.instance }}/health/readyz?verbose'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxynodenotready
      - alert: MetastoreProxyEventLoopSlow
        expr: histogram_quantile(0.99, rate(metastore_proxy_event_loop_lag_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} runs what is due up to {{ $value | humanizeDuration }} late'
          description: 'Every call at this node waits as long. It has too little CPU, or too many calls.'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxyeventloopslow
      - alert: MetastoreProxyCertificateReloadFailed
        expr: increase(quickwit_tls_cert_reloads_total{result="failure"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} could not take changed TLS files into use'
          description: 'The certificate of before stays in force until it expires; the node''s log says what is wrong with the files.'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxycertificatereloadfailed
      - alert: MetastoreProxyCertificateExpires
        expr: metastore_proxy_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: 'The certificate of {{ $labels.instance }} for {{ $labels.port }} expires in {{ $value | humanizeDuration }}'
          description: 'Once it has expired nobody connects any more. Renew the files; the node takes them into use by itself.'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxycertificateexpires
      - alert: MetastoreProxyCertificateExpires
        expr: metastore_proxy_tls_certificate_expiry_timestamp_seconds - time() < 2 * 86400
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: 'The certificate of {{ $labels.instance }} for {{ $labels.port }} expires in {{ $value | humanizeDuration }}'
          description: 'Once it has expired nobody connects any more. Renew the files; the node takes them into use by itself.'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxycertificateexpires

  - name: metastore-proxy-replication
    rules:
      - alert: MetastoreProxyReplicaLagOverBound
        expr: |
          max by (namespace, job, backend) (
            metastore_proxy_backend_lag_seconds
            and ignoring (reason)
            metastore_proxy_backend_eligibility{backend_role="replica", reason="too_old"} == 1
          )
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'The data of replica {{ $labels.backend }} is {{ $value | humanizeDuration }} old; the bound is {{ with query "max(metastore_proxy_max_lag_seconds)" }}{{ . | first | value | humanizeDuration }}{{ end }}'
          description: 'It gets no reads that have the bound; others take them, or the primary. Look at replay on its database.'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxyreplicalagoverbound
      - alert: MetastoreProxyReplicaLagging
        expr: metastore_proxy_replica_lag_seconds > 30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The data that {{ $labels.instance }} serves is {{ $value | humanizeDuration }} old'
          description: 'Replay on its database does not keep up, or no heartbeat arrives. Reads without a bound still get this data.'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxyreplicalagging
      - alert: MetastoreProxyReplicaExcluded
        expr: metastore_proxy_backend_eligibility{backend_role="replica", reason=~"unknown_lag|foreign"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} sends no reads to {{ $labels.backend }}: {{ $labels.reason }}'
          description: '`unknown_lag`: nobody can tell how old its data is. `foreign`: it serves another cluster''s database.'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxyreplicaexcluded
      - alert: MetastoreProxyReplicaNotInRecovery
        expr: metastore_proxy_replica_not_in_recovery == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} reads from a database that was promoted'
          description: 'Its reads load a primary.'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxyreplicanotinrecovery
      - alert: MetastoreProxyHeartbeatStale
        expr: metastore_proxy_heartbeat_age_seconds > 30
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'The newest heartbeat that {{ $labels.instance }} shows is {{ $value | humanizeDuration }} old'
          description: 'No metastore node stamps it, or it is not replicated. Without it a node by itself cannot tell its lag.'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxyheartbeatstale

  - name: metastore-proxy-routing
    rules:
      - alert: MetastoreProxyNoPrimary
        expr: metastore_proxy:eligible_primaries:count == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} has no primary to send calls to'
          description: 'Writes fail, and reads have nothing to fall back to. Ask: metastore-proxy status --node {{ $labels.instance }}'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxynoprimary
      - alert: MetastoreProxyNoEligibleReplica
        expr: metastore_proxy:eligible_replicas:count == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} has no eligible replica: the primary takes its reads'
          description: 'Past `proxy.fallback_concurrency` reads are stale or fail. Ask: metastore-proxy status --node {{ $labels.instance }}'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxynoeligiblereplica
      - alert: MetastoreProxyFallbackShare
        # Without any replica primaries serve all reads, and have no limit: nothing falls back.
        expr: |
          metastore_proxy:fallback:ratio_rate5m > 0.1
          and metastore_proxy_fallbacks_limit < +Inf
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The primary takes {{ $value | humanizePercentage }} of the reads of {{ $labels.instance }} in place of replicas'
          description: 'Replicas are down, over their bound or overloaded, and the primary''s database pays for it.'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxyfallbackshare
      - alert: MetastoreProxyPrimaryCapSaturated
        expr: |
          max_over_time(metastore_proxy_fallbacks_in_flight[1m])
          / metastore_proxy_fallbacks_limit > 0.9
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} uses {{ $value | humanizePercentage }} of what the primary may take in place of replicas'
          description: 'Past the limit reads are stale or fail. Bring replicas back before you raise `proxy.fallback_concurrency`.'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxyprimarycapsaturated
      - alert: MetastoreProxyReadsRefused
        expr: sum without (rpc) (rate(metastore_proxy_fallbacks_rejected_total[5m])) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} refuses {{ $value | printf "%.2g" }} reads a second'
          description: 'No replica is eligible and the primary takes no more: searches fail.'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxyreadsrefused
      - alert: MetastoreProxyStaleAnswers
        expr: sum without (rpc) (rate(metastore_proxy_stale_responses_total[5m])) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} answers {{ $value | printf "%.2g" }} reads a second with data over the bound'
          description: 'Replicas are too old and no primary can take the reads. `proxy.serve_stale: false` would fail them instead.'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxystaleanswers
      - alert: MetastoreProxyEjectionFlapping
        expr: increase(metastore_proxy_backend_ejections_total[15m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has ejected {{ $labels.backend }} {{ $value | humanize }} times in 15 minutes'
          description: 'It comes back, fails again and is ejected again: it is ill but passes its health checks.'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxyejectionflapping
      - alert: MetastoreProxyTargetUnresolved
        expr: increase(metastore_proxy_resolve_failures_total[10m]) > 3
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'A target''s name has not resolved {{ $value | humanize }} times in ten minutes at {{ $labels.instance }}'
          description: 'The backends that it last stood for are kept; new ones are not found.'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxytargetunresolved

  - name: metastore-proxy-database
    rules:
      - alert: MetastoreProxyWritesBlocked
        expr: metastore_proxy_problem{problem=~"synchronous_standby|read_only"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'Writes at {{ $labels.instance }} do not succeed: {{ $labels.problem }}'
          description: '`synchronous_standby`: they wait for one that is gone. `read_only`: the primary''s database refuses them.'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxywritesblocked
      - alert: MetastoreProxyDatabaseProblem
        expr: metastore_proxy_problem{problem=~"database_connected|schema_complete|access|locks"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has had trouble with its own database for five minutes: {{ $labels.problem }}'
          description: 'It may be ready all the same, as other nodes or open connections serve. It says what to do: curl http://{{ $labels.instance }}/health/readyz?verbose'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxydatabaseproblem
      - alert: MetastoreProxyMigrationPending
        expr: metastore_proxy_migrations{state=~"pending|failed"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} migrations are {{ $labels.state }}, says {{ $labels.instance }}'
          description: 'A replica node is not ready before all required ones are there. Run metastore-proxy migrate --check where the primary''s URI is set.'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxymigrationpending
      - alert: MetastoreProxyPoolExhausted
        expr: |
          1 - (
            rate(metastore_proxy_pool_wait_seconds_bucket{le="0.1"}[5m])
            / ignoring (le) rate(metastore_proxy_pool_wait_seconds_count[5m])
          ) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the calls at {{ $labels.instance }} wait over 0.1 s for a database connection'
          description: 'All connections of `metastore.postgres.max_connections` are busy: slow statements, or too small a pool.'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxypoolexhausted
      - alert: MetastoreProxyCallsShed
        expr: sum without (rpc) (rate(metastore_proxy_shed_requests_total[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} refuses {{ $value | printf "%.2g" }} calls a second as too many of their kind'
          description: 'More than twice `metastore.postgres.max_connections` of one RPC are in flight. A router tries reads elsewhere.'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxycallsshed

  - name: metastore-proxy-error-budget
    rules:
      - alert: MetastoreProxyErrorBudgetBurn
        expr: |
          metastore_proxy:faults:ratio_rate1h > 14.4 * 0.001
          and metastore_proxy:faults:ratio_rate5m > 14.4 * 0.001
          and metastore_proxy:faults:ratio_rate1h * metastore_proxy:requests:rate1h * 3600 > 10
        for: 2m
        labels: {severity: critical, window: 1h}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the calls at {{ $labels.metastore_kind }} nodes of {{ $labels.job }} failed within 1h; the budget is 0.1%'
          description: 'Worst now: {{ range printf "topk(1, metastore_proxy:faults:rate5m{job=''%s'', metastore_kind=''%s''})" $labels.job $labels.metastore_kind | query }}{{ .Labels.instance }} with {{ .Value | printf "%.2g" }} {{ .Labels.code }} a second{{ else }}nobody any more{{ end }}'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxyerrorbudgetburn
      - alert: MetastoreProxyErrorBudgetBurn
        expr: |
          metastore_proxy:faults:ratio_rate6h > 6 * 0.001
          and metastore_proxy:faults:ratio_rate30m > 6 * 0.001
          and metastore_proxy:faults:ratio_rate6h * metastore_proxy:requests:rate6h * 21600 > 10
        for: 15m
        labels: {severity: critical, window: 6h}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the calls at {{ $labels.metastore_kind }} nodes of {{ $labels.job }} failed within 6h; the budget is 0.1%'
          description: 'Worst now: {{ range printf "topk(1, metastore_proxy:faults:rate5m{job=''%s'', metastore_kind=''%s''})" $labels.job $labels.metastore_kind | query }}{{ .Labels.instance }} with {{ .Value | printf "%.2g" }} {{ .Labels.code }} a second{{ else }}nobody any more{{ end }}'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxyerrorbudgetburn
      - alert: MetastoreProxyErrorBudgetBurn
        expr: |
          metastore_proxy:faults:ratio_rate1d > 3 * 0.001
          and metastore_proxy:faults:ratio_rate2h > 3 * 0.001
          and metastore_proxy:faults:ratio_rate1d * metastore_proxy:requests:rate1d * 86400 > 10
        for: 1h
        labels: {severity: warning, window: 1d}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the calls at {{ $labels.metastore_kind }} nodes of {{ $labels.job }} failed within 1d; the budget is 0.1%'
          description: 'Worst now: {{ range printf "topk(1, metastore_proxy:faults:rate5m{job=''%s'', metastore_kind=''%s''})" $labels.job $labels.metastore_kind | query }}{{ .Labels.instance }} with {{ .Value | printf "%.2g" }} {{ .Labels.code }} a second{{ else }}nobody any more{{ end }}'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxyerrorbudgetburn
      - alert: MetastoreProxyErrorBudgetBurn
        expr: |
          metastore_proxy:faults:ratio_rate3d > 1 * 0.001
          and metastore_proxy:faults:ratio_rate6h > 1 * 0.001
          and metastore_proxy:faults:ratio_rate3d * metastore_proxy:requests:rate3d * 259200 > 10
        for: 3h
        labels: {severity: warning, window: 3d}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the calls at {{ $labels.metastore_kind }} nodes of {{ $labels.job }} failed within 3d; the budget is 0.1%'
          description: 'Worst now: {{ range printf "topk(1, metastore_proxy:faults:rate5m{job=''%s'', metastore_kind=''%s''})" $labels.job $labels.metastore_kind | query }}{{ .Labels.instance }} with {{ .Value | printf "%.2g" }} {{ .Labels.code }} a second{{ else }}nobody any more{{ end }}'
          runbook_url: config/prometheus/RUNBOOK.md#metastoreproxyerrorbudgetburn
