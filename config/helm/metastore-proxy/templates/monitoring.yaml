{{- $monitoring := .Values.monitoring }}
{{- if $monitoring.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "metastore-proxy.metadata" (dict "root" . "labels" $monitoring.labels) | nindent 2 }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "metastore-proxy.selector" (dict "root" .) | nindent 6 }}
  podMetricsEndpoints:
    - port: rest
      interval: {{ $monitoring.interval }}
      {{- if (.Values.config.rest).tls }}
      scheme: https
      tlsConfig: {{ toJson ($monitoring.tlsConfig | default dict) }}
      {{- end }}
      # Identify nodes in alerts and dashboards by node ID, which is the pod name.
      relabelings:
        # Argo CD reports a difference if the API server has to fill in the default action.
        - action: replace
          sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
{{- end }}
{{- if $monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "metastore-proxy.metadata" (dict "root" . "labels" $monitoring.labels) | nindent 2 }}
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
{{- with $dashboards := $monitoring.dashboards }}
{{- if $dashboards.enabled }}
{{- range $path, $_ := $.Files.Glob "dashboards/*.json" }}
{{- $dashboard := $.Files.Get $path }}
{{- with $monitoring.runbookUrl }}
{{- $dashboard = replace (toJson "/public/metastore-proxy/RUNBOOK.md") (toJson .) $dashboard }}
{{- end }}
{{- $component := base $path | trimSuffix ".json" | printf "dashboard-%s" }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "metastore-proxy.metadata" (dict "root" $ "component" $component "namespace" $dashboards.namespace "labels" $dashboards.labels "annotations" $dashboards.annotations) | nindent 2 }}
data:
  {{- /* Grafana's sidecar writes all dashboards to one directory, so the file name needs a prefix. */}}
  metastore-proxy-{{ base $path }}: |
    {{- trim $dashboard | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}
