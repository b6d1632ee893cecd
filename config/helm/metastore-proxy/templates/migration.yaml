{{- if and .Values.metastore.enabled .Values.metastore.migration.enabled }}
# This hook runs before the release's other resources exist, so it must not depend on them. If it fails,
# Helm prints its log (since 3.18), deletes it and leaves the release unchanged.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "metastore-proxy.name" . }}-migration
  labels:
    {{- include "metastore-proxy.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
    helm.sh/hook-output-log-policy: hook-failed
spec:
  # Fails after 2 to 3 minutes, which is within Helm's default timeout.
  backoffLimit: 4
  template:
    metadata:
      labels:
        app.kubernetes.io/name: metastore-proxy-migration
        app.kubernetes.io/instance: {{ .Release.Name }}
        {{- with .Values.additionalLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "metastore-proxy.pod" (dict "root" . "role" .Values.metastore) | nindent 6 }}
      {{- if not .Values.serviceAccount.create }}
      serviceAccountName: {{ include "metastore-proxy.serviceAccount" . }}
      {{- end }}
      restartPolicy: Never
      containers:
        - name: migration
          {{- include "metastore-proxy.container" . | nindent 10 }}
          args: [migrate]
          env:
            {{- include "metastore-proxy.database" (dict "database" .Values.metastore.migration.database "variable" "QW_METASTORE_URI") | nindent 12 }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          resources:
            {{- toYaml .Values.metastore.resources | nindent 12 }}
          {{- with .Values.extraVolumeMounts }}
          volumeMounts:
            {{- toYaml . | nindent 12 }}
          {{- end }}
      {{- with .Values.extraVolumes }}
      volumes:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
