{{- $name := include "metastore-proxy.name" . }}
{{- range $service, $role := dict "metastore" .Values.metastore "metastore_read_replica" .Values.readReplica "metastore_router" .Values.router }}
{{- if $role.enabled }}
{{- $component := $service | trimPrefix "metastore_" | replace "_" "-" }}
{{- $autoscaled := and $.Values.autoscaling.enabled (ne $service "metastore") }}
{{- $persistent := (($role.cache).persistence).enabled | default false }}
{{- $kind := ternary "StatefulSet" "Deployment" $persistent }}
{{- $config := include "metastore-proxy.config" (dict "root" $ "role" $role) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-{{ $component }}
  labels:
    {{- include "metastore-proxy.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $component }}
data:
  node.yaml: |
    {{- $config | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ $component }}
  labels:
    {{- include "metastore-proxy.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $component }}
spec:
  {{- if ne $service "metastore_router" }}
  # Headless, because cluster members and the Python client do their own load balancing.
  clusterIP: None
  {{- end }}
  selector:
    {{- include "metastore-proxy.selector" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $component }}
  ports:
    - {name: grpc, port: 7281, targetPort: grpc}
    - {name: rest, port: 7280, targetPort: rest}
---
apiVersion: apps/v1
kind: {{ $kind }}
metadata:
  name: {{ $name }}-{{ $component }}
  labels:
    {{- include "metastore-proxy.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $component }}
spec:
  {{- if $autoscaled }}
  # Keep the current size. Removing the field would reset it to 1 until the autoscaler's next run.
  {{- with (lookup "apps/v1" $kind $.Release.Namespace (printf "%s-%s" $name $component)).spec }}
  replicas: {{ .replicas }}
  {{- end }}
  {{- else }}
  replicas: {{ $role.replicaCount }}
  {{- end }}
  {{- if $persistent }}
  serviceName: {{ $name }}-{{ $component }}
  # An unready pod must not prevent the others from starting. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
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
  {{- end }}
  # Gives clients time to re-resolve the Service before the last old pod is removed.
  minReadySeconds: 15
  selector:
    matchLabels:
      {{- include "metastore-proxy.selector" $ | nindent 6 }}
      app.kubernetes.io/component: {{ $component }}
  template:
    metadata:
      labels:
        {{- include "metastore-proxy.selector" $ | nindent 8 }}
        app.kubernetes.io/component: {{ $component }}
        {{- with $.Values.additionalLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        checksum/config: {{ sha256sum $config }}
        {{- with $.Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "metastore-proxy.pod" (dict "root" $ "role" $role) | nindent 6 }}
      serviceAccountName: {{ include "metastore-proxy.serviceAccount" $ }}
      terminationGracePeriodSeconds: {{ $.Values.terminationGracePeriodSeconds }}
      topologySpreadConstraints:
        {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
        - topologyKey: {{ . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "metastore-proxy.selector" $ | nindent 14 }}
              app.kubernetes.io/component: {{ $component }}
          {{- if not $persistent }}
          matchLabelKeys: [pod-template-hash]
          {{- end }}
        {{- end }}
      containers:
        - name: metastore-proxy
          {{- include "metastore-proxy.container" $ | nindent 10 }}
          args: [run]
          env:
            - name: QW_CONFIG
              value: /quickwit/node.yaml
            - name: QW_ENABLED_SERVICES
              value: {{ $service }}
            - name: QW_NODE_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: QW_ADVERTISE_ADDRESS
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            # Kubernetes sets this pod label since 1.35. On older versions, the value is empty.
            - name: QW_AVAILABILITY_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: QW_PROXY_DRAIN_TIMEOUT
              value: {{ sub $.Values.terminationGracePeriodSeconds 5 }}s
            {{- if eq $service "metastore" }}
            - name: QW_POSTGRES_SKIP_MIGRATIONS
              value: {{ $role.migration.enabled | quote }}
            {{- end }}
            {{- with $role.database }}
            {{- include "metastore-proxy.database" (dict "database" . "variable" (printf "QW_%s_URI" (upper $service))) | nindent 12 }}
            {{- end }}
            {{- with $.Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: rest, containerPort: 7280}
            - {name: grpc, containerPort: 7281}
            - {name: gossip, containerPort: 7282, protocol: UDP}
            - {name: health, containerPort: 7283}
          startupProbe:
            httpGet: {path: /health/livez, port: health}
            periodSeconds: 1
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /health/livez, port: health}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /health/readyz, port: health}
            periodSeconds: 2
            timeoutSeconds: 2
          {{- $resources := deepCopy ($role.resources | default dict) }}
          {{- if and $role.cache (not $persistent) }}
          {{- $resources = merge $resources (dict "requests" (dict "ephemeral-storage" $role.cache.size)) }}
          {{- end }}
          resources:
            {{- toYaml $resources | nindent 12 }}
          volumeMounts:
            - {name: config, mountPath: /quickwit/node.yaml, subPath: node.yaml, readOnly: true}
            {{- if $role.cache }}
            - {name: cache, mountPath: {{ quote $.Values.config.data_dir }}}
            {{- end }}
            {{- with $.Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}-{{ $component }}}
        {{- if and $role.cache (not $persistent) }}
        - name: cache
          emptyDir: {sizeLimit: {{ $role.cache.size }}}
        {{- end }}
        {{- with $.Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-{{ $component }}
  labels:
    {{- include "metastore-proxy.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $component }}
spec:
  maxUnavailable: 1
  # Unready pods never block `kubectl drain`.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "metastore-proxy.selector" $ | nindent 6 }}
      app.kubernetes.io/component: {{ $component }}
{{- if $autoscaled }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}-{{ $component }}
  labels:
    {{- include "metastore-proxy.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $component }}
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: {{ $kind }}
    name: {{ $name }}-{{ $component }}
  minReplicas: {{ $role.replicaCount }}
  maxReplicas: {{ max $role.replicaCount $.Values.autoscaling.maxReplicas }}
  metrics:
    {{- toYaml $.Values.autoscaling.metrics | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}
