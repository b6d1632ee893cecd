{{- if and .Values.metastore.enabled .Values.metastore.migration.enabled }}
{{- $migration := .Values.metastore.migration }}
{{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" "helm.sh/hook-output-log-policy" "hook-failed" }}
{{- $annotations := include "metastore-proxy.merge" (list $migration.annotations $hook) | fromYaml }}
# This hook runs before the release's other resources exist, so it must not depend on them. If it fails,
# Helm leaves the release unchanged, and the Job keeps its log for a day or until the next attempt.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "metastore-proxy.metadata" (dict "root" . "component" "migration" "annotations" $annotations) | nindent 2 }}
spec:
  # Fails after 2 to 3 minutes, which is within Helm's default timeout.
  backoffLimit: 4
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      {{- include "metastore-proxy.podMetadata" (dict "root" . "role" $migration "component" "migration" "container" "migration") | nindent 6 }}
    spec:
      {{- include "metastore-proxy.pod" (dict "root" . "role" .Values.metastore) | nindent 6 }}
      {{- if not .Values.serviceAccount.create }}
      serviceAccountName: {{ include "metastore-proxy.serviceAccount" . }}
      {{- end }}
      restartPolicy: Never
      containers:
        - name: migration
          {{- include "metastore-proxy.container" . | nindent 10 }}
          {{- if and .Release.IsInstall $migration.createOnInstall }}
          args: [migrate, --create]
          {{- else }}
          args: [migrate]
          {{- end }}
          env:
            {{- $env := include "metastore-proxy.database" (dict "database" $migration.database "variable" "QW_METASTORE_URI") }}
            {{- include "metastore-proxy.env" (dict "root" . "env" $env) | nindent 12 }}
          resources:
            {{- include "metastore-proxy.resources" .Values.metastore | nindent 12 }}
          {{- with .Values.extraVolumeMounts }}
          volumeMounts:
            {{- toYaml . | nindent 12 }}
          {{- end }}
      {{- with .Values.extraVolumes }}
      volumes:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
