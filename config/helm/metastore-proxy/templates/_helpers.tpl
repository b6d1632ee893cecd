{{/* The prefix of all resource names. With its suffix, a StatefulSet name must fit in 52 characters. */}}
{{- define "metastore-proxy.name" -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride | trunc 39 | trimSuffix "-" -}}
{{- else if contains "metastore-proxy" .Release.Name -}}
{{- .Release.Name | trunc 39 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-metastore-proxy" (.Release.Name | trunc 23 | trimSuffix "-") -}}
{{- end -}}
{{- end -}}

{{- define "metastore-proxy.selector" -}}
app.kubernetes.io/name: metastore-proxy
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "metastore-proxy.labels" -}}
{{ include "metastore-proxy.selector" . }}
{{- with .Values.additionalLabels }}
{{ toYaml . }}
{{- end }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end -}}

{{/* Environment entries that set `.variable` to the URI from the `.database` values. */}}
{{- define "metastore-proxy.database" -}}
- name: {{ .variable }}
{{- with .database }}
  {{- if .uri }}
  value: {{ .uri | quote }}
  {{- if .passwordSecret.name }}
- name: PGPASSWORD
  valueFrom:
    secretKeyRef: {{ .passwordSecret | toJson }}
  {{- end }}
  {{- else }}
  valueFrom:
    secretKeyRef: {{ .uriSecret | toJson }}
  {{- end }}
{{- end }}
{{- end -}}

{{/* Pod spec fields shared by nodes and the migration Job. Takes the `.root` context and the `.role` values. */}}
{{- define "metastore-proxy.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- $security := deepCopy .root.Values.podSecurityContext }}
{{- if and ((.role.cache).persistence).enabled $security.runAsUser }}
{{- /* A new volume is owned by root. OnRootMismatch keeps the cache file private on later mounts. */}}
{{- $security = merge $security (dict "fsGroup" $security.runAsUser "fsGroupChangePolicy" "OnRootMismatch") }}
{{- end }}
securityContext: {{ toJson $security }}
{{- with .root.Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- if and .root.Values.sidecars (semverCompare "<1.29.0-0" .root.Capabilities.KubeVersion.Version) }}
{{- fail "sidecars requires Kubernetes 1.29 or newer" }}
{{- end }}
{{- if or .root.Values.sidecars .root.Values.initContainers }}
initContainers:
  {{- range .root.Values.sidecars }}
  - {{ set (deepCopy .) "restartPolicy" "Always" | toJson }}
  {{- end }}
  {{- range .root.Values.initContainers }}
  - {{ toJson . }}
  {{- end }}
{{- end }}
{{- with .root.Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- range $key := list "nodeSelector" "tolerations" "affinity" }}
{{- with get $.role $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end -}}

{{/* Container fields shared by nodes and the migration Job. */}}
{{- define "metastore-proxy.container" -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- with .Values.image.digest }}@{{ . }}{{ end }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: {{ toJson .Values.securityContext }}
{{- with .Values.extraEnvFrom }}
envFrom: {{ toJson . }}
{{- end }}
{{- end -}}

{{/* 90% of a Kubernetes quantity, in bytes. The rest is headroom for file system overhead. */}}
{{- define "metastore-proxy.cacheMaxSize" -}}
{{- $bytesPerUnit := dict "M" 1e6 "G" 1e9 "T" 1e12 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- $unit := regexFind "[A-Za-z]+$" . }}
{{- mulf (trimSuffix $unit .) (get $bytesPerUnit $unit) 0.9 | int64 }}
{{- end -}}

{{/* A node's config file. Takes the `.root` context and the `.role` values. */}}
{{- define "metastore-proxy.config" -}}
{{- $config := deepCopy .root.Values.config }}
{{- if .role.readOnly }}
{{- $_ := set $config.proxy "allowed_writers" list }}
{{- end }}
{{- with .role.cache }}
{{- $maxSize := printf "%s B" (include "metastore-proxy.cacheMaxSize" .size) }}
{{- $config = merge $config (dict "proxy" (dict "cache" (dict "max_size" $maxSize))) }}
{{- end -}}
version: "0.8"
cluster_id: {{ .root.Values.cluster.id | default (printf "%s-quickwit" .root.Release.Namespace) | quote }}
peer_seeds: {{ include "metastore-proxy.seeds" .root }}
# Both IPv4 and IPv6.
listen_address: "::"
grpc_listen_port: 7281
# The port that Quickwit's chart uses.
gossip_listen_port: 7282
# For kubelet probes. Stays plain HTTP even when `rest.tls` is set.
health: {listen_port: 7283}
{{ toYaml $config }}
{{- end -}}

{{/* Gossip seeds. The primary nodes are included so that a cluster can form before Quickwit is running. */}}
{{- define "metastore-proxy.seeds" -}}
{{- $seeds := .Values.cluster.peerSeeds }}
{{- if .Values.metastore.enabled }}
{{- $seeds = append $seeds (printf "%s-metastore" (include "metastore-proxy.name" .)) }}
{{- end }}
{{- toJson $seeds }}
{{- end -}}

{{- define "metastore-proxy.serviceAccount" -}}
{{- .Values.serviceAccount.name | default (ternary (include "metastore-proxy.name" .) "default" .Values.serviceAccount.create) -}}
{{- end -}}
