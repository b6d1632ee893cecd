# Optional rules for Quickwit's own dashboard (monitoring/grafana/dashboards/metastore.json). It queries
# `quickwit_metastore_grpc_*`, which Quickwit 0.9 replaced with `quickwit_grpc_*` and a service label.
# These rules record the current metrics under the old names.

groups:
  - name: quickwit-metastore-dashboard
    rules:
      - record: quickwit_metastore_grpc_requests_total
        expr: quickwit_grpc_requests_total{grpc_service="metastore"}
      - record: quickwit_metastore_grpc_requests_in_flight
        expr: quickwit_grpc_requests_in_flight{grpc_service="metastore"}
      - record: quickwit_metastore_grpc_request_duration_seconds_bucket
        expr: quickwit_grpc_request_duration_seconds_bucket{grpc_service="metastore"}
      - record: quickwit_metastore_grpc_request_duration_seconds_sum
        expr: quickwit_grpc_request_duration_seconds_sum{grpc_service="metastore"}
      - record: quickwit_metastore_grpc_request_duration_seconds_count
        expr: quickwit_grpc_request_duration_seconds_count{grpc_service="metastore"}
