{{- $policy := .Values.networkPolicy }}
{{- $members := append $policy.quickwit (dict "podSelector" (dict "matchLabels" (dict "app.kubernetes.io/name" "metastore-proxy"))) }}
{{- /* Readers must not reach a router that would forward their writes. */}}
{{- $routerRestrictsWrites := or .Values.router.readOnly (kindIs "slice" .Values.config.proxy.allowed_writers) }}
{{- $admitsReaders := dict "metastore" false "read-replica" true "router" $routerRestrictsWrites }}
{{- $fallback := include "metastore-proxy.fallbackRouter" . | fromYaml }}
{{- range $component, $role := dict "metastore" .Values.metastore "read-replica" .Values.readReplica "router" .Values.router "fallback-router" $fallback }}
{{- if and $policy.enabled $role.enabled }}
{{- $clients := concat $members ($policy.writers | default list) }}
{{- if get $admitsReaders $component }}
{{- $clients = concat $clients ($policy.readers | default list) }}
{{- end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "metastore-proxy.metadata" (dict "root" $ "component" $component) | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "metastore-proxy.selector" (dict "root" $ "component" $component) | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Gossip is unauthenticated, so only cluster members may reach it.
    - from:
        {{- toYaml $members | nindent 8 }}
      ports:
        - {port: 7282, protocol: UDP}
    - from:
        {{- toYaml $clients | nindent 8 }}
      ports:
        - port: 7281
    {{- with $policy.monitoring }}
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - port: 7280
    {{- end }}
{{- end }}
{{- end }}
{{- if and $policy.enabled .Values.heartbeat.enabled }}
---
# Only the kubelet connects to heartbeat writers, and network policies do not apply to it.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "metastore-proxy.metadata" (dict "root" . "component" "heartbeat") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "metastore-proxy.selector" (dict "root" . "component" "heartbeat") | nindent 6 }}
  policyTypes: [Ingress]
{{- end }}
