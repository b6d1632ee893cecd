{{- $name := include "metastore-proxy.name" . }}
{{- $fallback := include "metastore-proxy.fallbackRouter" . | fromYaml }}
{{- $services := dict "metastore" "metastore" "read-replica" "metastore_read_replica" "router" "metastore_router" "fallback-router" "metastore_router" }}
{{- range $component, $role := dict "metastore" .Values.metastore "read-replica" .Values.readReplica "router" .Values.router "fallback-router" $fallback }}
{{- if $role.enabled }}
{{- $service := get $services $component }}
{{- /* The fallback router is normally idle, so it has no disruption budget or autoscaler. */}}
{{- $isFallback := eq $component "fallback-router" }}
{{- $autoscaled := and $.Values.autoscaling.enabled (ne $service "metastore") (not $isFallback) }}
{{- $persistent := (($role.cache).persistence).enabled | default false }}
{{- $kind := ternary "StatefulSet" "Deployment" $persistent }}
{{- $context := dict "root" $ "role" $role "component" $component "persistent" $persistent }}
{{- $podAnnotations := include "metastore-proxy.configAnnotation" $context | fromYaml }}
{{- if and $.Values.monitoring.scrapeAnnotations (not $.Values.monitoring.podMonitor) }}
{{- $scheme := ternary "http" "https" (empty ($.Values.config.rest).tls) }}
{{- $podAnnotations = merge $podAnnotations (dict "prometheus.io/scrape" "true" "prometheus.io/port" "7280" "prometheus.io/scheme" $scheme) }}
{{- end }}
{{- /*
With strict mTLS, Istio reaches a pod's address only if a headless Service selects the pod. The routers
get a second Service for that, because the `clusterIP` of their first one is immutable.
*/}}
{{- $settingsBySuffix := dict "" $role.service }}
{{- if $role.service }}
{{- $_ := set $settingsBySuffix "-headless" dict }}
{{- end }}
{{- range $suffix, $settings := $settingsBySuffix }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "metastore-proxy.metadata" (dict "root" $ "component" $component "suffix" $suffix "annotations" ($settings).annotations) | nindent 2 }}
spec:
  {{- with $settings }}
  type: {{ .type }}
  {{- with .loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  {{- else }}
  # Headless, because cluster members and the Python client do their own load balancing.
  clusterIP: None
  {{- end }}
  selector:
    {{- include "metastore-proxy.selector" $context | nindent 4 }}
  # Cluster members connect to pod addresses, which Istio routes only as opaque TCP.
  ports:
    - {name: grpc, port: 7281, targetPort: grpc, appProtocol: tcp}
    - {name: rest, port: 7280, targetPort: rest, appProtocol: tcp}
{{- end }}
---
apiVersion: apps/v1
kind: {{ $kind }}
metadata:
  {{- include "metastore-proxy.metadata" $context | nindent 2 }}
spec:
  {{- /* Any value here would be stored in the release, and a rollback would restore it. */}}
  {{- if not $autoscaled }}
  replicas: {{ $role.replicaCount }}
  {{- end }}
  {{- if $persistent }}
  serviceName: {{ $name }}-{{ $component }}
  # An unready pod must not prevent the others from starting. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  {{- if $autoscaled }}
  # A cache that returns after a long time can mistake garbage collection for data loss.
  persistentVolumeClaimRetentionPolicy: {whenScaled: Delete, whenDeleted: Retain}
  {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: cache
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $role.cache.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ $role.cache.size }}}
  {{- else }}
  # A pod is removed only after its replacement is ready. During a database outage, a replica node with
  # an empty cache stays unready, so the rollout stalls instead of deleting the remaining caches.
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  {{- if $role.cache }}
  # A pod is unready during its first load, which can outlast the default of 10 minutes.
  progressDeadlineSeconds: 3600
  {{- end }}
  {{- end }}
  # Gives clients time to re-resolve the Service before the last old pod is removed.
  minReadySeconds: 15
  selector:
    matchLabels:
      {{- include "metastore-proxy.selector" $context | nindent 6 }}
  template:
    metadata:
      {{- include "metastore-proxy.podMetadata" (dict "root" $ "role" $role "component" $component "container" "metastore-proxy" "annotations" $podAnnotations) | nindent 6 }}
    spec:
      {{- include "metastore-proxy.pod" $context | nindent 6 }}
      serviceAccountName: {{ include "metastore-proxy.serviceAccount" $ }}
      terminationGracePeriodSeconds: {{ $.Values.terminationGracePeriodSeconds }}
      topologySpreadConstraints:
        {{- include "metastore-proxy.topologySpread" $context | nindent 8 }}
      containers:
        - name: metastore-proxy
          {{- include "metastore-proxy.container" $ | nindent 10 }}
          args: [run]
          env:
            {{- $env := include "metastore-proxy.nodeEnv" (dict "root" $ "role" $role "service" $service) }}
            {{- include "metastore-proxy.env" (dict "root" $ "env" $env "fixed" $role.fixedEnv) | nindent 12 }}
          ports:
            - {name: rest, containerPort: 7280}
            - {name: grpc, containerPort: 7281}
            - {name: gossip, containerPort: 7282, protocol: UDP}
            - {name: health, containerPort: 7283}
          {{- include "metastore-proxy.probes" $context | nindent 10 }}
          {{- $resources := include "metastore-proxy.resources" $role | fromYaml }}
          {{- if and $role.cache (not $persistent) }}
          {{- $resources = merge $resources (dict "requests" (dict "ephemeral-storage" $role.cache.size)) }}
          {{- end }}
          resources:
            {{- toYaml $resources | nindent 12 }}
          volumeMounts:
            {{- include "metastore-proxy.configMount" $ | nindent 12 }}
            {{- if $role.cache }}
            - {name: cache, mountPath: {{ quote $.Values.config.data_dir }}}
            {{- end }}
            {{- with $.Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- include "metastore-proxy.configVolume" $ | nindent 8 }}
        {{- if and $role.cache (not $persistent) }}
        - name: cache
          emptyDir: {sizeLimit: {{ $role.cache.size }}}
        {{- else if and $isFallback (contains `"name":"cache"` (toJson (list $.Values.sidecars $.Values.initContainers))) }}
        # An additional container mounts the replica pods' volume.
        - name: cache
          emptyDir: {}
        {{- end }}
        {{- with $.Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- if not $isFallback }}
{{ include "metastore-proxy.disruptionBudget" $context }}
{{- end }}
{{- if $autoscaled }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  {{- include "metastore-proxy.metadata" $context | nindent 2 }}
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: {{ $kind }}
    name: {{ $name }}-{{ $component }}
  minReplicas: {{ max 1 $role.replicaCount }}
  maxReplicas: {{ max $role.replicaCount $.Values.autoscaling.maxReplicas }}
  metrics:
    {{- toYaml $.Values.autoscaling.metrics | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}

{{- /* A node's environment entries. Takes the `.root` context, the `.service` and its `.role` values. */}}
{{- define "metastore-proxy.nodeEnv" -}}
{{ include "metastore-proxy.configEnv" . }}
- name: QW_ENABLED_SERVICES
  value: {{ .service }}
- name: QW_NODE_ID
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- name: QW_ADVERTISE_ADDRESS
  valueFrom: {fieldRef: {fieldPath: status.podIP}}
# Kubernetes sets this pod label since 1.35. On older versions, the value is empty.
- name: QW_AVAILABILITY_ZONE
  valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
# For `proxy.memory_limit`. Without a limit, this is the allocatable memory of the Kubernetes node.
- name: CONTAINER_MEMORY_LIMIT
  valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: "1"}}
- name: QW_PROXY_DRAIN_TIMEOUT
  value: {{ sub .root.Values.terminationGracePeriodSeconds 5 }}s
{{- if eq .service "metastore" }}
- name: QW_POSTGRES_SKIP_MIGRATIONS
  value: {{ .role.migration.enabled | quote }}
{{- end }}
{{- if .role.databases }}
{{ include "metastore-proxy.databases" .role.databases }}
{{- else if .role.database }}
{{ include "metastore-proxy.database" (dict "database" .role.database "variable" (printf "QW_%s_URI" (upper .service))) }}
{{- end }}
{{- end }}
