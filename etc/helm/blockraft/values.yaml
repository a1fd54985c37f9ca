image:
  repository: blockraft
  # The chart's appVersion when empty.
  tag: ""
  pullPolicy: IfNotPresent

# Secrets for a private registry: [{ name: registry }].
imagePullSecrets: []

# Members that run. Those beyond the founders are added with `blockraft member add`.
replicas: 3
# Members that found the cluster together: set it once, and never change it.
founders: 3

# The genesis file as text: --set-file genesis=genesis.json. `blockraft genesis` writes one. A ConfigMap holds at most 1 MiB.
genesis: ""

# Allow a new chain whose genesis funds published keys or enables test methods, so that any client can take its ether. With an
# empty `genesis`, that is the image's devnet-3.json. A chain that exists does not need this value.
development: false

# A Secret with ca.pem and, for each member, node-1.pem and node-1.key (`blockraft cluster cert`). When empty, the chart
# makes its own. Name one where the chart is rendered without a cluster (`helm template`, Argo CD): each run would make new ones.
certificates: ""

# Further names by which clients reach the cluster, an Ingress's for example.
hosts: []
# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

# Options of `blockraft node`, by their variables; they replace the chart's own. A map is a `valueFrom`.
env: {}
#  BLOCKRAFT_HISTORY: "full"
#  BLOCKRAFT_FORK_URL: { secretKeyRef: { name: upstream, key: url } }
# BLOCKRAFT_OPERATOR_NETWORKS gets the metrics. It is all private networks, unless `service.type` exposes the members.
# Whole Secrets and ConfigMaps as variables: [{ secretRef: { name: options } }].
envFrom: []

# Refuse an upgrade that would leave the voters without a majority, or that changes the genesis, the founders or the name.
upgradeCheck: true

# Only for `helm template --show-only templates/maintenance.yaml`: a pod that runs `command` on the disk of the stopped `member`.
maintenance: {}

storage:
  # Kubernetes does not change this in an upgrade: enlarge the claims themselves.
  size: 100Gi
  # The cluster's default when empty.
  class: ""

resources:
  requests: { cpu: "1", memory: 4Gi }
  limits: { memory: 8Gi }

service:
  type: ClusterIP
  port: 8545
  # ClientIP keeps a client at one member, but kube-proxy may remember only 100 for each. Use `forwarders` if reads must not go back.
  # The default is ClientIP, but None for a LoadBalancer: the cloud provider for AWS refuses one with an affinity.
  sessionAffinity: ""

podAnnotations:
  prometheus.io/scrape: "true"
  prometheus.io/port: "8545"

# PodMonitors for the Prometheus Operator, with the jobs that etc/monitoring/alerts.yml needs.
podMonitors:
  enabled: false
  # The labels by which your Prometheus selects monitors, such as { release: kube-prometheus-stack }.
  labels: {}
  # For members with HTTPS: { serverName: NAME }, and `ca` for a private authority.
  tlsConfig: {}

# Pods of `blockraft forward` behind HAProxy and the Service RELEASE-forwarders. They hide the failure of a member from clients.
forwarders:
  # A change restarts the members one at a time, because they must accept the names of that Service.
  enabled: false
  # With a single forwarder, requests fail while it restarts.
  replicas: 2
  # Divide the clients among the forwarders by their addresses. Otherwise the first ready forwarder serves all of them. Set it only if the
  # balancers see each client's own address, which an Ingress or a service mesh hides.
  spreadClients: false
  # How long a stopping forwarder or balancer keeps serving, while Kubernetes and load balancers move its clients.
  drainSeconds: 10
  # A Secret with tls.crt and tls.key, with which the balancers serve HTTPS and WSS. A renewal needs no restart.
  tlsSecret: ""
  # Options of `blockraft forward`, in the form of `env`. Of the members' variables, forwarders get only BLOCKRAFT_LOG_JSON and
  # BLOCKRAFT_OPERATOR_NETWORKS.
  env: {}
  #  BLOCKRAFT_ALLOW_STALE_READS: true
  service:
    type: ClusterIP
    port: 8544
    # The default is that of `service`. All balancers choose the same forwarder, so clients need no affinity.
    sessionAffinity: ""
    annotations: {}
  resources:
    requests: { cpu: 250m, memory: 256Mi }
    limits: { memory: 2Gi }
  podAnnotations:
    prometheus.io/scrape: "true"
    prometheus.io/port: "8544"
    prometheus.io/path: /forwarder/metrics
  balancers:
    # An official image of HAProxy 2.6 or later.
    image: docker.io/library/haproxy:3.4
    replicas: 2
    resources:
      requests: { cpu: 100m, memory: 128Mi }
      limits: { memory: 2Gi }
    podAnnotations:
      prometheus.io/scrape: "true"
      prometheus.io/port: "8405"

# Both apply to all pods.
nodeSelector: {}
tolerations: []
