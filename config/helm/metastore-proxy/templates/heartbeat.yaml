{{- $role := .Values.heartbeat }}
{{- if $role.enabled }}
{{- $context := dict "root" . "role" $role "component" "heartbeat" }}
{{- $podAnnotations := include "metastore-proxy.configAnnotation" $context | fromYaml }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "metastore-proxy.metadata" $context | nindent 2 }}
spec:
  replicas: {{ $role.replicaCount }}
  # A writer is ready only while it can write, so a misconfigured one never replaces a working one.
  minReadySeconds: 15
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels:
      {{- include "metastore-proxy.selector" $context | nindent 6 }}
  template:
    metadata:
      {{- include "metastore-proxy.podMetadata" (dict "root" . "role" $role "component" "heartbeat" "container" "heartbeat" "annotations" $podAnnotations) | nindent 6 }}
    spec:
      {{- include "metastore-proxy.pod" $context | nindent 6 }}
      serviceAccountName: {{ include "metastore-proxy.serviceAccount" . }}
      topologySpreadConstraints:
        {{- include "metastore-proxy.topologySpread" $context | nindent 8 }}
      containers:
        - name: heartbeat
          {{- include "metastore-proxy.container" . | nindent 10 }}
          args: [heartbeat]
          env:
            {{- include "metastore-proxy.env" (dict "root" . "env" (include "metastore-proxy.heartbeatEnv" .)) | nindent 12 }}
          ports:
            - {name: health, containerPort: 7283}
          {{- include "metastore-proxy.probes" $context | nindent 10 }}
          resources:
            {{- include "metastore-proxy.resources" $role | nindent 12 }}
          volumeMounts:
            {{- include "metastore-proxy.configMount" . | nindent 12 }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- include "metastore-proxy.configVolume" . | nindent 8 }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{ include "metastore-proxy.disruptionBudget" $context }}
{{- end }}

{{- define "metastore-proxy.heartbeatEnv" -}}
{{ include "metastore-proxy.configEnv" . }}
- name: QW_NODE_ID
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
{{ include "metastore-proxy.database" (dict "database" .Values.heartbeat.database "variable" "QW_METASTORE_URI") }}
{{- end }}
