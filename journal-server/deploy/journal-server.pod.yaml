# A journal node as a static pod: /etc/kubernetes/manifests/journal-server.yaml. It uses the same configuration,
# certificates and data as the systemd service (docs/operations/install.md). Set an image that has the program; there is no
# published one.
apiVersion: v1
kind: Pod
metadata:
  name: journal-server
  namespace: kube-system
  labels:
    component: journal-server
    tier: control-plane
spec:
  hostNetwork: true
  priorityClassName: system-node-critical
  # Longer than --drain-timeout, the time that clients get to move to another node.
  terminationGracePeriodSeconds: 60
  containers:
  - name: journal-server
    image: registry.example.org/journal-server:0.1.0
    command:
    - journal-server
    - --config=/etc/journal/journal.toml
    # /livez also succeeds while a node waits for its cluster, repairs a log, or has no leader.
    livenessProbe:
      httpGet: {host: 127.0.0.1, port: 7401, path: /livez}
      periodSeconds: 10
      timeoutSeconds: 15
      failureThreshold: 8
    readinessProbe:
      httpGet: {host: 127.0.0.1, port: 7401, path: /readyz}
      periodSeconds: 5
      timeoutSeconds: 15
    resources:
      requests: {cpu: 100m, memory: 512Mi}
    volumeMounts:
    - {name: configuration, mountPath: /etc/journal, readOnly: true}
    - {name: data, mountPath: /var/lib/journal}
  volumes:
  - name: configuration
    hostPath: {path: /etc/journal, type: Directory}
  # The node's durable data. Put it on a disk of its own, with ext4 or xfs.
  - name: data
    hostPath: {path: /var/lib/journal, type: DirectoryOrCreate}
