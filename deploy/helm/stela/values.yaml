# The manual is docs/operate/kubernetes.md.

image:
  # Required. No image is published, so push your build to a registry that the nodes can reach.
  repository: ""
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Stela's --cluster. It cannot change after the installation, and server certificates must name it.
clusterName: openmldb
# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local
# The longest time for which servers and clients may get a pod's previous address from DNS. No pod becomes ready sooner.
dnsCacheSeconds: 30
# The grace period of a tablet's pod. A tablet that is removed without the drain hook, as by `kubectl apply`, keeps
# serving for up to this time while its replicas move.
drainTimeoutSeconds: 21600

nameserver:
  # 1, 3 or 5. It cannot change after the installation.
  replicas: 3
  storage:
    size: 10Gi
    # Empty selects the default StorageClass.
    className: ""
  resources:
    requests: {cpu: 250m, memory: 1Gi}
    limits: {memory: 1Gi}
  # Server flags without the dashes, such as `replace_after: 60`.
  # In a new cluster, `default_min_insync` is `majority` unless it is set here.
  flags: {}
  extraEnv: []
  # Further volumes of the pod, and their mounts in the server's container, in the syntax of Kubernetes.
  extraVolumes: []
  extraVolumeMounts: []
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  # The time in which a starting server must answer /livez.
  startupTimeoutSeconds: 600

tablet:
  # Lowering this value drains the surplus tablets first.
  replicas: 3
  storage:
    size: 100Gi
    className: ""
  # Indexes may use half of the memory limit.
  resources:
    requests: {cpu: "1", memory: 4Gi}
    limits: {memory: 4Gi}
  flags: {}
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  # A tablet reads its log before it answers /livez, which takes longer the more it stores.
  startupTimeoutSeconds: 3600

# The read-only SQL server, behind the Service RELEASE-sql.
sql:
  enabled: false
  image:
    # The default is image.repository with the suffix `-sql`.
    repository: ""
    # The default is the tag of the other servers.
    tag: ""
  replicas: 1
  # A Secret with the keys tls.crt and tls.key, which logins need. Its certificate must not identify a cluster's server.
  tlsSecretName: ""
  # Whether to serve a cluster that requires no login. Anyone who reaches the Service can then read all tables.
  allowAnonymous: false
  # Keep the limit at about twice STELA_SQL_MAX_MEMORY_MB, whose default is 1024, plus 10 MiB per connection.
  resources:
    requests: {cpu: 500m, memory: 2Gi}
    limits: {memory: 3Gi}
  # Variables such as STELA_SQL_MAX_CONNECTIONS, in the syntax of Kubernetes.
  extraEnv: []
  service:
    type: ClusterIP
    annotations: {}
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []

placement:
  # Whether two servers of one role must (`required`) or should (`preferred`) run on different nodes.
  antiAffinity: required
  # Whether each role must (`required`) or should (`preferred`) be spread evenly over the zones. With `required`, pods
  # are not scheduled on nodes without the zone label.
  zoneSpread: preferred
  # The node label that becomes a server's --zone. Reading it needs a ClusterRole. Empty disables zones.
  zoneLabel: topology.kubernetes.io/zone

# The Service for HTTP clients and the console. Client libraries use it to discover the servers.
service:
  type: ClusterIP
  annotations: {}

tls:
  # A Secret with the keys tls.crt, tls.key and ca.crt.
  secretName: ""

auth:
  # A Secret with the key `password`. If it is set, the cluster has this administrator and requires authentication from
  # its start, and also TLS if tls.secretName is set.
  adminSecretName: ""
  adminUser: root
  # A Secret with the key `secrets`, for --peer_secrets. Authentication needs it unless the certificate identifies the
  # servers.
  peerSecretName: ""

replication:
  # A Secret with the key `secrets`, for --replication_secrets. A primary and its standbys need the same one if any of
  # them requires authentication.
  secretName: ""

backup:
  # A URL of s3://, gs:// or az://, or /backups together with claimName. If it is empty, the chart leaves the cluster's
  # schedule unchanged.
  location: ""
  every: 1h
  keep: 48
  # Whether to include the log, for point-in-time restore.
  log: true
  # The interval between test restores. Empty disables them.
  testRestore: 7d
  # A Secret whose keys, such as AWS_ACCESS_KEY_ID, become environment variables of all servers.
  credentialsSecretName: ""
  # A ReadWriteMany claim that all servers mount at /backups.
  claimName: ""

serviceMonitor:
  # Needs the Prometheus Operator.
  enabled: false
  interval: 15s
  labels: {}
  # The label `cluster` of all series, by which the alerts tell clusters apart. The default is NAMESPACE/RELEASE.
  clusterLabel: ""
  # A Secret with any user's token under the key `token`. It is needed if authentication is required.
  tokenSecretName: ""

drills:
  # Adds a pod for `stela drill` and `stela cluster restart`. It may delete the servers' pods, and exec in them.
  enabled: false

serviceAccount:
  annotations: {}

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

containerSecurityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# The hooks, `helm test` and the pod for drills. The resources also apply to the `drain` container of each tablet.
jobs:
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 256Mi}
  nodeSelector: {}
  tolerations: []
