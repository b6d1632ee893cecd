# What several alerts and panels need. The rules keep every label of the target (`job`, `instance`,
# `namespace` where there is one); prometheus.yml says what they expect of a scrape.
#
# `metastore_proxy:faults:*` count calls that failed by the service's fault, not by their caller's: a
# `not_found` is an answer. A call that was shed is no request here, as at Quickwit's nodes.

groups:
  - name: metastore-proxy-routes
    rules:
      # Of each routing node. Backends that leave take their series along: a node that had replicas
      # within the hour, and has none, counts 0.
      - record: metastore_proxy:eligible_replicas:count
        expr: |
          sum without (backend, backend_role, reason) (
            metastore_proxy_backend_eligibility{backend_role="replica", reason="eligible"}
          )
          or
          0 * (
            metastore_proxy_fallbacks_in_flight
            and ignoring (backend, backend_role, reason)
            last_over_time(metastore_proxy_backend_eligibility{backend_role="replica", reason="eligible"}[1h])
          )
      # There is nothing without a primary: a node that knows none at all counts 0 as well.
      - record: metastore_proxy:eligible_primaries:count
        expr: |
          sum without (backend, backend_role, reason) (
            metastore_proxy_backend_eligibility{backend_role="primary", reason="eligible"}
          )
          or
          0 * metastore_proxy_fallbacks_in_flight
      # Stale-tolerant reads by route, tried ones included.
      - record: metastore_proxy:routed_reads:rate5m
        expr: |
          sum without (rpc, backend_role, code) (
            rate(metastore_proxy_routed_requests_total{route=~"replica|fallback|stale"}[5m])
          )
      - record: metastore_proxy:fallback:ratio_rate5m
        expr: |
          (
            sum without (route) (metastore_proxy:routed_reads:rate5m{route="fallback"})
            or
            0 * sum without (route) (metastore_proxy:routed_reads:rate5m)
          )
          / sum without (route) (metastore_proxy:routed_reads:rate5m)

  - name: metastore-proxy-faults
    rules:
      # Of each node, by code.
      - record: metastore_proxy:faults:rate5m
        expr: |
          sum without (rpc, status) (
            rate(quickwit_grpc_requests_total{grpc_service="metastore", kind="server", code=~"unknown|deadline_exceeded|resource_exhausted|internal|unavailable|data_loss"}[5m])
          )
      # Of all nodes of a kind, over the windows of the alert.
      - record: metastore_proxy:requests:rate5m
        expr: |
          sum by (namespace, job, metastore_kind) (
            rate(quickwit_grpc_requests_total{grpc_service="metastore", kind="server"}[5m])
          )
      - record: metastore_proxy:requests:rate30m
        expr: |
          sum by (namespace, job, metastore_kind) (
            rate(quickwit_grpc_requests_total{grpc_service="metastore", kind="server"}[30m])
          )
      - record: metastore_proxy:requests:rate1h
        expr: |
          sum by (namespace, job, metastore_kind) (
            rate(quickwit_grpc_requests_total{grpc_service="metastore", kind="server"}[1h])
          )
      - record: metastore_proxy:requests:rate2h
        expr: |
          sum by (namespace, job, metastore_kind) (
            rate(quickwit_grpc_requests_total{grpc_service="metastore", kind="server"}[2h])
          )
      - record: metastore_proxy:requests:rate6h
        expr: |
          sum by (namespace, job, metastore_kind) (
            rate(quickwit_grpc_requests_total{grpc_service="metastore", kind="server"}[6h])
          )
      - record: metastore_proxy:requests:rate1d
        expr: |
          sum by (namespace, job, metastore_kind) (
            rate(quickwit_grpc_requests_total{grpc_service="metastore", kind="server"}[1d])
          )
      - record: metastore_proxy:requests:rate3d
        expr: |
          sum by (namespace, job, metastore_kind) (
            rate(quickwit_grpc_requests_total{grpc_service="metastore", kind="server"}[3d])
          )
      - record: metastore_proxy:faults:ratio_rate5m
        expr: |
          (
            sum by (namespace, job, metastore_kind) (
              rate(quickwit_grpc_requests_total{grpc_service="metastore", kind="server", code=~"unknown|deadline_exceeded|resource_exhausted|internal|unavailable|data_loss"}[5m])
            )
            or
            0 * metastore_proxy:requests:rate5m
          )
          / metastore_proxy:requests:rate5m
      - record: metastore_proxy:faults:ratio_rate30m
        expr: |
          (
            sum by (namespace, job, metastore_kind) (
              rate(quickwit_grpc_requests_total{grpc_service="metastore", kind="server", code=~"unknown|deadline_exceeded|resource_exhausted|internal|unavailable|data_loss"}[30m])
            )
            or
            0 * metastore_proxy:requests:rate30m
          )
          / metastore_proxy:requests:rate30m
      - record: metastore_proxy:faults:ratio_rate1h
        expr: |
          (
            sum by (namespace, job, metastore_kind) (
              rate(quickwit_grpc_requests_total{grpc_service="metastore", kind="server", code=~"unknown|deadline_exceeded|resource_exhausted|internal|unavailable|data_loss"}[1h])
            )
            or
            0 * metastore_proxy:requests:rate1h
          )
          / metastore_proxy:requests:rate1h
      - record: metastore_proxy:faults:ratio_rate2h
        expr: |
          (
            sum by (namespace, job, metastore_kind) (
              rate(quickwit_grpc_requests_total{grpc_service="metastore", kind="server", code=~"unknown|deadline_exceeded|resource_exhausted|internal|unavailable|data_loss"}[2h])
            )
            or
            0 * metastore_proxy:requests:rate2h
          )
          / metastore_proxy:requests:rate2h
      - record: metastore_proxy:faults:ratio_rate6h
        expr: |
          (
            sum by (namespace, job, metastore_kind) (
              rate(quickwit_grpc_requests_total{grpc_service="metastore", kind="server", code=~"unknown|deadline_exceeded|resource_exhausted|internal|unavailable|data_loss"}[6h])
            )
            or
            0 * metastore_proxy:requests:rate6h
          )
          / metastore_proxy:requests:rate6h
      - record: metastore_proxy:faults:ratio_rate1d
        expr: |
          (
            sum by (namespace, job, metastore_kind) (
              rate(quickwit_grpc_requests_total{grpc_service="metastore", kind="server", code=~"unknown|deadline_exceeded|resource_exhausted|internal|unavailable|data_loss"}[1d])
            )
            or
            0 * metastore_proxy:requests:rate1d
          )
          / metastore_proxy:requests:rate1d
      - record: metastore_proxy:faults:ratio_rate3d
        expr: |
          (
            sum by (namespace, job, metastore_kind) (
              rate(quickwit_grpc_requests_total{grpc_service="metastore", kind="server", code=~"unknown|deadline_exceeded|resource_exhausted|internal|unavailable|data_loss"}[3d])
            )
            or
            0 * metastore_proxy:requests:rate3d
          )
          / metastore_proxy:requests:rate3d
