{{- $monitoring := .Values.monitoring }}
{{- if $monitoring.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "metastore-proxy.name" . }}
  labels:
    {{- merge (include "metastore-proxy.labels" . | fromYaml) $monitoring.labels | toYaml | nindent 4 }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "metastore-proxy.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: rest
      interval: {{ $monitoring.interval }}
      {{- if (.Values.config.rest).tls }}
      scheme: https
      tlsConfig: {{ toJson $monitoring.tlsConfig }}
      {{- end }}
      # Identify nodes in alerts and dashboards by node ID, which is the pod name.
      relabelings:
        - sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
{{- end }}
{{- if $monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "metastore-proxy.name" . }}
  labels:
    {{- merge (include "metastore-proxy.labels" . | fromYaml) $monitoring.labels | toYaml | nindent 4 }}
spec:
  groups:
    {{- range $path, $_ := .Files.Glob "rules/*.yml" }}
    {{- $rules := $.Files.Get $path }}
    {{- with $monitoring.runbookUrl }}
    {{- $rules = replace "config/prometheus/RUNBOOK.md" . $rules }}
    {{- end }}
    {{- (fromYaml $rules).groups | toYaml | nindent 4 }}
    {{- end }}
{{- end }}
