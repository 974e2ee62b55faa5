# See docs/standalone/helm.md. RELEASE stands for the name of the release.

image:
  repository: localhost/journal
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

clusterDomain: cluster.local
# "[::]" in a cluster with IPv6.
listenAddress: 0.0.0.0
priorityClassName: ""

# For every object. The labels also go to every pod.
commonLabels: {}
commonAnnotations: {}
# For every pod, also those of jobs and tests. Each component below can add its own.
podLabels: {}
podAnnotations: {}

# For every pod. Any user will do, but choose it before the install, because the nodes' files belong to it. The pods read
# their certificates and write their volumes through fsGroup. If your platform assigns the three ids, set them to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 60740
  runAsGroup: 60740
  fsGroup: 60740
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
# For every container.
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# The adapters compact the history that is older than this, because the API servers of tenants may not. With "0", only
# clients with the role `root` compact.
compactionRetention: 5m

# Nodes and adapters are always spread evenly over machines. They are spread over zones where possible, or, with
# `required`, they wait for a machine in the right zone. Then every machine needs the label.
zones:
  label: topology.kubernetes.io/zone
  required: false

journal:
  # 3 or 5; 1 to try it out. It cannot be changed after the install.
  replicas: 3
  # Whether `helm install` creates the empty journal; an upgrade never does. Turn it off to import or restore data.
  # Tools that apply the output of `helm template`, such as Argo CD, install anew each time: turn it off after the first.
  create: true
  # A volume for each node, with ext4 or xfs. docs/guides/sizing.md explains the size.
  storage:
    size: 24Gi
    # Default: the cluster's default class.
    className: ""
  # More flags of journal-server.
  extraArgs: []
  # More variables, as the `env` and the `envFrom` of a container.
  extraEnv: []
  extraEnvFrom: []
  podLabels: {}
  podAnnotations: {}
  resources:
    requests: {cpu: 100m, memory: 512Mi}
  nodeSelector: {}
  tolerations: []
  affinity: {}

adapter:
  # After you lower it, remove the adapters that are gone with `etcdctl member remove`.
  replicas: 3
  # The tmpfs of the store: 1.2 times the quota (2 GiB) plus 512 MiB. Its content counts towards a memory limit.
  storeSize: 3Gi
  # More flags of etcd-adapter, such as --quota-backend-bytes.
  extraArgs: []
  # An adapter does not start if a setting is given both as a flag and as a variable.
  extraEnv: []
  extraEnvFrom: []
  podLabels: {}
  podAnnotations: {}
  resources:
    requests: {cpu: 100m, memory: 1Gi}
  # All pods but the nodes get this nodeSelector and these tolerations. Unless they have an affinity of their own, they
  # also get the nodeAffinity.
  nodeSelector: {}
  tolerations: []
  affinity: {}

# The kinds that get a journal, adapters and an archiver of their own, such as [pods, leases, events]. Their Services are
# RELEASE-events:2479, RELEASE-leases:2579 and RELEASE-pods:2679. Helm prints the API server's flags, and for an existing
# cluster the command that moves the objects. See docs/standalone/sharding.md.
split: []
# The adapters of a kind have the values of `adapter`, except for its affinity to pods. Set here what differs, such as
# {pods: {storeSize: 12Gi, extraArgs: [--quota-backend-bytes=8589934592]}}.
kinds: {}

# The Service RELEASE, at which clients reach the adapters on port 2379.
service:
  type: ClusterIP
  annotations: {}

tls:
  # Whether clients need TLS and a certificate. Nodes and adapters always use TLS among themselves.
  clients: true
  # The chart makes two authorities and keeps them, and every `helm upgrade` renews the certificates. That needs a
  # connection to the cluster. With `helm template`, turn it off, and provide a Secret for each of these holders, with
  # ca.crt, tls.crt and tls.key:
  #
  #   Holder          Common name          Hosts
  #   journal         journal:node:ANY     *.RELEASE-journal.NAMESPACE.svc.DOMAIN, 127.0.0.1
  #   adapter         journal:adapter:ANY  *.RELEASE-adapter.NAMESPACE.svc.DOMAIN, and for each kind in `split`
  #                                        *.RELEASE-KIND-adapter.NAMESPACE.svc.DOMAIN
  #   archiver        journal:archiver
  #   admin           journal:admin
  #
  # And from another authority, so that an etcd client cannot call the journal:
  #
  #   server          any                  the Services, and the adapters' hosts above
  #   client          root
  generate: true
  # Your Secrets by holder, such as {server: etcd-server, client: etcd-root}. The default is RELEASE-HOLDER-tls. Name all
  # holders of an authority, and the chart does not make that authority. Decide this before the install, because running
  # pods do not trust a new authority.
  existingSecrets: {}
  days: 365
  # More host names and IP addresses by which clients call the adapters.
  extraHosts: []

# Copies the journal to object storage continuously. See docs/standalone/recovery.md.
archiver:
  # Such as s3://backup/prod, or /archive with `claimName`. Empty: no archiver.
  to: ""
  # A PersistentVolumeClaim of yours, which is mounted at /archive.
  claimName: ""
  # A Secret with variables such as AWS_ACCESS_KEY_ID, or a service account with access to the bucket.
  secretName: ""
  serviceAccountName: ""
  # A Secret whose item archive.key encrypts the archive: see docs/standalone/recovery.md. Keep a copy outside the cluster.
  keySecretName: ""
  # More flags of `etcd-adapter archive run`, such as --keep=14d.
  extraArgs: []
  extraEnv: []
  extraEnvFrom: []
  podLabels: {}
  podAnnotations: {}
  resources:
    requests: {cpu: 50m, memory: 256Mi}
  affinity: {}

# Checks before an upgrade. If one fails, no pod is changed. All nodes must be ready, and a new image must replay each
# journal in a hook (`etcd-adapter rehearse`).
rollOut:
  enabled: true
  # With a time, such as 10m, the hook then runs one more adapter with the new image, which serves no clients, and
  # compares it with the others (`etcd-adapter compare`). Give `helm upgrade` a longer --timeout. An idle cluster gives
  # too little data, and fails. Afterwards remove RELEASE-canary-REVISION with `etcdctl member remove`, because the
  # feature level does not rise while a member is down.
  compareFor: ""
  # The comparison writes a key below /etcd-adapter/canary/. With Auth, name a Secret whose key `user` is NAME:PASSWORD.
  loginSecret: ""

# Only pods of the release reach the nodes, the adapters' peer ports and the metrics ports. The kubelet's probes pass.
networkPolicy:
  enabled: true
  # Who may reach the client ports, as the `from` of a NetworkPolicy. Empty: all.
  clients: []
  # Who else may reach the metrics ports, which ask for no certificate. For a Prometheus in the namespace `monitoring`:
  #   monitoring: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
  monitoring: []

monitoring:
  # A PodMonitor and a PrometheusRule, for the Prometheus Operator. Each kind in `split` has jobs of its own, such as
  # etcd-adapter-pods, so that it cannot hide an outage of the others. Also set networkPolicy.monitoring.
  prometheus: false
  # The label `cluster` of all metrics and alerts, which the dashboards select by. Default: NAMESPACE/RELEASE. It takes the
  # place of an external label of that name, so set it if several Kubernetes clusters send to one store of metrics.
  cluster: ""
  # The web address of the folder that holds docs, for the runbook_url of each alert. Default: the release's.
  runbookBase: ""
  # Labels by which your Prometheus selects the two objects.
  labels: {}
  # A ConfigMap with the dashboards, for the sidecar of Grafana's chart.
  dashboards: false
