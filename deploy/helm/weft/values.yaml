# Default values. values.schema.json validates them, and docs/deploy/kubernetes.md is the guide.

# Number of nodes. When you lower it, the last pods move their data to the others before they exit.
replicas: 3

# Number of nodes that bootstrap the cluster. 0 uses `replicas`. It has no effect afterwards.
founders: 0

image:
  repository: weft
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

nameOverride: ""
fullnameOverride: ""

# Node configuration; deploy/weft.toml lists every key. For example:
#   config:
#     raft: {forget_after: 30m}
#     log: {format: json}
#     kafka: {tls: {client_ca: /ports/ca.crt}}
# `kubernetes: {services: true}` lets the nodes read Services, EndpointSlices and Pods in all namespaces, or only in those
# listed in `namespaces: "shop,bank"`. With `pod_labels: false` they cannot read Pods. With `agents.enabled` they always read
# Pods there, and NetworkPolicies and Namespaces unless `network_policies` is false.
config: {}

# Address family of the pod network: IPv4, or IPv6 for IPv6-only and IPv6-first clusters.
ipFamily: IPv4

# Zone of all nodes. If empty, each node uses its machine's label topology.kubernetes.io/zone, which Kubernetes exposes to
# pods from 1.35. On older versions, or without that label, the zone is `default`.
zone: ""

certificates:
  # Name of a kubernetes.io/tls Secret with the CA that signs the node certificates. If empty, the chart generates a CA once
  # and keeps it, even after an uninstall.
  caSecret: ""
  # Use cert-manager to issue the CA certificate.
  certManager:
    enabled: false
    # The Issuer or ClusterIssuer that signs the CA, as {name: ..., kind: ...}. If empty, the CA is self-signed.
    issuerRef: {}
  # Validity of node certificates, in days. Every new pod gets a new certificate.
  nodeDays: 3650

# tls.enabled, access.enforce and agents.enabled default to null: a new release has all three, and an existing one keeps its own.

# TLS on the client and admin ports.
tls:
  # With false, these ports use plaintext.
  enabled: null
  # Name of a Secret with tls.crt, tls.key and ca.crt, as cert-manager creates it. docs/deploy/kubernetes.md lists the names that
  # it needs. If empty, the chart generates a CA, and a certificate that it renews every month.
  secretName: ""
  # Also accept plaintext connections, while you migrate clients to TLS. Never applies to the port of kafka.external.
  plain: false

# Access control; see docs/security/authentication.md.
access:
  # Require clients to authenticate, and restrict them to the permissions of their roles. With false, every client is an
  # administrator.
  enforce: null
  # Name of a Secret whose key `token` holds an admin token from `weft token generate`. If empty, the chart generates a token
  # once and keeps it, even after an uninstall.
  tokenSecret: ""

# Pods with an agent; see docs/deploy/sidecar-injection.md.
agents:
  # Enable service discovery, accept ServiceAccount tokens, and admit these pods from all namespaces. Requires TLS and
  # access control.
  enabled: null
  # Namespaces whose pods may call the strict services of their own namespace. Each gets the role `workloads-NAMESPACE`.
  namespaces: []
  # Whether to add agents to the new pods of namespaces with the label weft.dev/inject. With null, it is on unless
  # config.kubernetes.namespaces is set, or another release has the webhook.
  webhook: null
  # The image of those agents, and its pull secrets in the pods' namespaces. They default to those of the nodes.
  image: ""
  imagePullSecrets: []
  # The resources of those agents. The CPU limit applies only to pods whose containers all have one. "" removes a value.
  resources:
    requests: {cpu: 10m, memory: 32Mi}
    limits: {cpu: 200m, memory: 256Mi}
  # A DaemonSet installs the pods' packet rules, so that they pass Pod Security `restricted`. It needs the level `privileged`
  # in the release's namespace.
  cni:
    enabled: false

# The listener for browsers, which serves only public routes. Adds a Service that the NetworkPolicy does not restrict.
public:
  enabled: false
  tls:
    # Name of a kubernetes.io/tls Secret. With it the Service has port 443, and without it port 80, in plaintext.
    secretName: ""
  # The port of the pods.
  port: 8443
  # As for `service`.
  type: LoadBalancer
  loadBalancerClass: ""
  externalTrafficPolicy: ""
  sourceRanges: []
  annotations: {}

# Objects that a Job creates with `weft apply` after each install and upgrade. The entries have the keys in
# docs/operations/configuration-as-code.md. For example:
#   apply:
#     objects:
#       topics: [{name: orders, partitions: 12, retention: {age: 7d}}]
#       services: [{name: shop.Cart, timeout: 2s}]
#       roles: [{name: shop, allows: [publish], granted_to: ["group:shop"]}]
apply:
  # Lists of topics, schemas, groups, services, handlers, schedules, quotas and roles, and optionally their `namespace`.
  objects: {}
  # Further files by name, such as schemas that the objects refer to. Those ending in .toml are applied too.
  files: {}
  # Delete the objects that are omitted from the namespaces above, except topics.
  prune: false
  # With `prune`, also delete omitted topics and their events.
  deleteTopics: false
  # Accept new subsets that match no registered instance.
  force: false
  # Seconds that the Job waits for the cluster. Helm's --timeout (5m) must be longer.
  waitSeconds: 240
  # Additional environment variables, such as the WEBHOOK_* variables of handlers.
  extraEnv: []
  # Annotations of the pods of this Job and of those that generate Secrets, for example to disable sidecar injection.
  podAnnotations: {}

# Lets teams declare the objects of their namespaces; see docs/reference/object-sets.md.
objectSets:
  # Install the custom resource ObjectSet and its controller. Only one release in a Kubernetes cluster can.
  enabled: false

# Scheduled backups; see docs/operations/backup.md.
backup:
  # Backup location, as s3://BUCKET/PREFIX. If empty, backups are disabled.
  to: ""
  # Backup schedule, in cron syntax.
  schedule: "0 2 * * *"
  # Name of a Secret with the S3 environment variables: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and, for stores
  # other than AWS, AWS_ENDPOINT_URL.
  secretName: ""
  # Get credentials from the machine's instance metadata service, as on EC2. Keys in the Secret take precedence.
  machineCredentials: false
  # The job's ServiceAccount, for workload identity (IRSA, EKS Pod Identity). The chart creates one unless `name` is set.
  serviceAccount:
    name: ""
    annotations: {}
  # Seconds after which a backup and its retries are stopped, so that a hung job cannot block later ones.
  deadlineSeconds: 21600
  # The job's memory limit. Raise it if the cluster has more than about 50,000 topics and consumer groups.
  memoryLimit: 512Mi
  # Additional environment variables, volumes and mounts, such as a proxy or the store's CA.
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []

# Makes this cluster a standby; see docs/operations/mirrors.md.
mirror:
  # Flags of `weft mirror run`, such as ["--from=https://primary.example:7400"]. If empty, no mirror runs.
  args: []
  # Sources of environment variables, such as a Secret with WEFT_FROM_TOKEN.
  envFrom: []
  memoryLimit: 512Mi
  # Additional volumes and mounts, such as the source's CA.
  extraVolumes: []
  extraVolumeMounts: []

# The persistent volume of each node. To change the size later, see "Grow the volumes" in docs/deploy/kubernetes.md.
storage:
  size: 20Gi
  # Defaults to the cluster's default StorageClass.
  className: ""

# Sized for the default configuration, whose memory limits add up to less than 3 GiB.
resources:
  requests:
    cpu: 500m
    memory: 1Gi
  limits:
    memory: 4Gi

# Seconds that a stopping node has to transfer its leaderships and finish requests in flight.
stopSeconds: 30
# Seconds that a node has to move its data when you scale down. Data that has not moved by then stays on its volume.
drainSeconds: 86400
# Seconds that a restarting node waits while the cluster needs it for a quorum, because other replicas are down or behind.
safeStopSeconds: 600
# Seconds that a starting node has to read its disk.
startSeconds: 600

# Seconds that a restarted node must be ready before a rolling update continues with the next.
minReadySeconds: 0

# Update only pods with this ordinal or higher. With three nodes, 2 updates one pod and 0 updates all.
updatePartition: 0

# The Service that clients connect to.
service:
  type: ClusterIP
  annotations: {}
  # For the type LoadBalancer: the controller that provides it, and the CIDR ranges that it admits (all if empty).
  loadBalancerClass: ""
  sourceRanges: []
  # Cluster or Local, for the types LoadBalancer and NodePort. Local preserves the clients' addresses.
  externalTrafficPolicy: ""

# The Thrift listener. Adds a port to the pods and both Services, open to networkPolicy.clients.
thrift:
  enabled: false
  port: 7402

# The Kafka listener. Adds a port to the pods and both Services, open to networkPolicy.clients. Clients inside Kubernetes
# bootstrap from the client Service, and then connect to the pods by their DNS names.
kafka:
  enabled: false
  port: 9092
  # A further Service for Kafka clients outside Kubernetes, which see the cluster as one broker.
  external:
    # The host:port at which those clients reach the Service, such as kafka.example.com:9094. If empty, there is no such
    # Service. Requires access control, and a certificate that lists the host, as the generated one does.
    address: ""
    tls:
      # Name of a kubernetes.io/tls Secret for this port alone, such as one from a public CA. Defaults to that of `tls`.
      secretName: ""
    # LoadBalancer or NodePort, which listen on the port in `address`, or ClusterIP behind a TCP gateway.
    type: LoadBalancer
    # The port of the pods, and of a ClusterIP Service.
    port: 9094
    # The port on the machines. With 0, a NodePort Service uses the port in `address`, and a LoadBalancer any free one.
    nodePort: 0
    # As for `service`.
    loadBalancerClass: ""
    externalTrafficPolicy: ""
    # CIDR ranges that the load balancer admits. If empty, it admits all. The NetworkPolicy does not restrict this port.
    sourceRanges: []
    annotations: {}

# Number of pods that voluntary evictions, such as a machine drain, may take down at once.
maxUnavailable: 1
# AlwaysAllow lets a drain evict pods that are not ready, so that one that keeps crashing cannot block it. Or IfHealthyBudget.
unhealthyPodEvictionPolicy: AlwaysAllow

# Ingress rules. Nodes can always reach each other, and kubelet probes need no rule.
networkPolicy:
  enabled: true
  # NetworkPolicy peers that may connect as clients. Defaults to all pods in the release's namespace. If empty, only nodes may.
  clients:
    - podSelector: {}
  # NetworkPolicy peers that may reach the admin port (metrics and console). If empty, none may.
  operators: []

# Resources for the Prometheus Operator and the Grafana dashboard sidecar.
metrics:
  serviceMonitor:
    enabled: false
    interval: 30s
    labels: {}
  prometheusRule:
    enabled: false
    labels: {}
  dashboards:
    enabled: false
    labels: {grafana_dashboard: "1"}

# Additional environment variables, volumes and mounts of the nodes, such as the file that `config.calls.tls_ca` names.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# Security contexts of all pods and containers. Set a key to null to remove it, such as the three IDs on OpenShift.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
containerSecurityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
