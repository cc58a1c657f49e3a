# What can be set, with its default. values.schema.json checks it; docs/kubernetes.md explains it.

# How many nodes. With fewer, the last ones hand over all that they hold before they end.
replicas: 3

# How many empty nodes found the cluster together. 0: as many as there are at the installation; upgrades keep that. Where
# a tool renders the chart without the cluster's API (Argo CD, `helm template`), name it.
founders: 0

image:
  repository: weft
  # Empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

nameOverride: ""
fullnameOverride: ""

# Any key of the node's configuration (deploy/weft.toml has them all), for example
#   config:
#     raft: {forget_after: 30m}
#     log: {format: json}
# With `kubernetes: {services: true}` the chart lets nodes read Services and EndpointSlices: those of all namespaces, or of those
# that `namespaces: "shop,bank"` names.
config: {}

# The zone of a node. Empty: the label topology.kubernetes.io/zone of the machine it runs on, which Kubernetes tells pods
# from 1.35 on. Before that, and where machines have no such label, all nodes are in the zone `default`.
zone: ""

certificates:
  # A Secret of type kubernetes.io/tls with the certificate and key of the CA that signs the nodes' certificates. Empty:
  # the chart makes a CA once and keeps it, also when the release is uninstalled.
  caSecret: ""
  # Lets cert-manager make that CA's certificate.
  certManager:
    enabled: false
    # Who signs it: an Issuer or ClusterIssuer, {name: ..., kind: ...}. Empty: it signs itself.
    issuerRef: {}
  # How long a node's certificate is good. It gets a new one with each new pod.
  nodeDays: 3650

# TLS on the ports for clients and operators: docs/kubernetes.md says which names the certificate must have.
tls:
  # A Secret with tls.crt, tls.key and ca.crt, as cert-manager makes them. What changes in it is used within minutes. Empty: these
  # ports speak without TLS.
  secretName: ""
  # Serve who speaks without TLS as well, while clients move.
  plain: false

# Who may do what: docs/access.md.
access:
  # Clients show a token or a certificate, and may do what their roles allow.
  enforce: false
  # A Secret with an administrator's token under the key `token`, as `weft token generate` makes it. Empty: the chart makes one once
  # and keeps it, also when the release is uninstalled.
  tokenSecret: ""

# Copies of all that the cluster holds, again and again: docs/backup.md.
backup:
  # Where they go: s3://BUCKET/PREFIX. Empty: there are none.
  to: ""
  # When, as cron has it.
  schedule: "0 2 * * *"
  # A Secret with the variables of the S3 store: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION, and for another than Amazon's
  # AWS_ENDPOINT_URL. Empty: the machine has keys of its own.
  secretName: ""

storage:
  size: 20Gi
  # Empty: the cluster's default.
  className: ""

# What the default configuration needs: its budgets of bytes together are below 3 GiB.
resources:
  requests:
    cpu: 500m
    memory: 1Gi
  limits:
    memory: 4Gi

# How long a node may take to hand over its leaderships and finish what clients have under way, in seconds.
stopSeconds: 30
# How long a node that does not come back, because there are fewer replicas, may take to hand over what it holds, in seconds. What
# is on its volume then stays there.
drainSeconds: 86400
# How long a node may take to read its disk when it starts, in seconds.
startSeconds: 600

# Only pods from this ordinal on get a new version: 2 of 3 nodes stay as they are with `2`. 0: all.
updatePartition: 0

# Where clients connect.
service:
  type: ClusterIP
  annotations: {}

# The door for Thrift clients: one more port of the pods and of both Services, for those whom the NetworkPolicy lets in as clients.
thrift:
  enabled: false
  port: 7402

# Pods that may be away at once by a planned eviction (a machine that is drained).
maxUnavailable: 1

# Rules of who may connect. Nodes to each other, always; the kubelet's probes need no rule.
networkPolicy:
  enabled: true
  # Peers (as in a NetworkPolicy) that may connect as clients: at first all pods of the release's namespace. Empty: nobody but nodes.
  clients:
    - podSelector: {}
  # Peers that may read metrics and the state of nodes. Empty: nobody.
  operators: []

# For the Prometheus operator.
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

podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
