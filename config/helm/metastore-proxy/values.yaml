# With these values the chart installs two nodes on a streaming replica of PostgreSQL, and a Service.
# They need one thing of yours, a Secret with the replica's URI:
#
#   kubectl create secret generic metastore-proxy \
#     --from-literal=replica-uri='postgresql://quickwit_ro:password@postgres-replica:5432/quickwit'
#
# All that is `enabled: false` below is a switch.

# The Quickwit cluster that the nodes join.
cluster:
  # By default NAMESPACE-quickwit, the ID of a release `quickwit` of Quickwit's chart. To ask for it:
  # kubectl exec quickwit-searcher-0 -- printenv QW_CLUSTER_ID
  id: ""
  # Quickwit's headless Service; in another namespace `quickwit-headless.NAMESPACE`.
  peerSeeds: [quickwit-headless]

image:
  repository: metastore-proxy
  # The chart's appVersion by default.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# In place of the release's name, with which all names begin.
fullnameOverride: ""
# For all objects and pods.
additionalLabels: {}
# Nodes never call Kubernetes; the annotations tie them to an identity of your cloud.
serviceAccount:
  create: true
  annotations: {}
  name: ""

# Nodes on a PostgreSQL replica. Quickwit's searchers send their reads here once Quickwit's config has
# `searcher.use_metastore_read_replica: true`. For another replica install another release.
readReplica:
  enabled: true
  replicaCount: 2
  database:
    # The Secret with the URI.
    uriSecret: {name: metastore-proxy, key: replica-uri}
    # Or the URI without its password, such as postgresql://quickwit_ro@postgres-replica:5432/quickwit,
    # and the Secret with the password.
    uri: ""
    passwordSecret: {name: "", key: password}
  # The most that the local copy of the metastore may take on a machine's disk. A million splits take 1.7Gi,
  # and twice that while the copy is loaded anew. Kubernetes evicts a pod that takes more.
  localCopyLimit: 4Gi
  resources:
    requests: {cpu: 250m, memory: 128Mi}
    limits: {memory: 512Mi}
  nodeSelector: {}
  tolerations: []
  affinity: {}

# Nodes on the primary in place of Quickwit's, whose chart then has `metastore.replicaCount: 0`.
metastore:
  enabled: false
  replicaCount: 2
  database:
    uriSecret: {name: metastore-proxy, key: primary-uri}
    uri: ""
    passwordSecret: {name: "", key: password}
  resources:
    requests: {cpu: 250m, memory: 128Mi}
    limits: {memory: 512Mi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  # A Job that completes the schema before each install and upgrade, as the owner of the tables. Without
  # it the nodes do so when they start, and the user of their URI must own the tables.
  migration:
    enabled: false
    database:
      uriSecret: {name: metastore-proxy, key: owner-uri}
      uri: ""
      passwordSecret: {name: "", key: password}

# The routing client as a Service, for gRPC callers that are not members of the cluster.
router:
  enabled: false
  replicaCount: 2
  resources:
    requests: {cpu: 250m, memory: 128Mi}
    limits: {memory: 512Mi}
  nodeSelector: {}
  tolerations: []
  affinity: {}

# Quickwit's node config with our section `proxy`. Cluster, addresses, ports and databases have no place
# here: the chart sets them.
config:
  grpc:
    # A peer that vanished with its machine is noticed, and its calls go elsewhere.
    keep_alive: {interval: 10s, timeout: 5s}
  proxy:
    # Whether this cluster only searches, on the database of another one: docs/search-only.md.
    search_only: false
    router:
      # Searchers send their reads to the replica nodes themselves.
      advertise_as: none
    # A pod that ends serves on until no Service names it any more.
    shutdown_delay: 5s
    log_format: json

# After 5 s less than this a node that ends gives up the calls that are left.
terminationGracePeriodSeconds: 30

# The rest is for all pods.
extraEnv: []
# Certificates for `grpc.tls` and `rest.tls` of the config, or the CA of a database.
extraVolumes: []
extraVolumeMounts: []
podAnnotations:
  prometheus.io/scrape: "true"
  prometheus.io/port: "7280"
podSecurityContext:
  runAsNonRoot: true
  # Any other number will do. `null` lets the cluster choose, as OpenShift wants it.
  runAsUser: 1005
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# Replica nodes and routers come and go with their load; `replicaCount` is then the least.
autoscaling:
  enabled: false
  maxReplicas: 8
  # As a HorizontalPodAutoscaler (autoscaling/v2) has them.
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: {type: Utilization, averageUtilization: 70}

# Lets only these reach the pods; it concerns no others. Lists as in `from` of a NetworkPolicy.
networkPolicy:
  enabled: false
  # gRPC, besides Quickwit's pods and our own.
  clients: []
  # Metrics and status page.
  monitoring:
    - namespaceSelector: {}
  # Quickwit's pods, in the same namespace unless a `namespaceSelector` says otherwise.
  quickwit:
    - podSelector:
        matchLabels: {app.kubernetes.io/name: quickwit}

# Objects for the Prometheus operator.
monitoring:
  podMonitor: false
  rules: false
  interval: 15s
  # What the operator selects them by, such as `release: kube-prometheus-stack`.
  labels: {}
  # With `rest.tls` in the config: how Prometheus verifies the pods.
  tlsConfig: {}
