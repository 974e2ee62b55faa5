# A journal node as a static pod: /etc/kubernetes/manifests/journal-server.yaml. It uses the same configuration,
# certificates and data as the systemd service (docs/standalone/install.md). Set the image's registry, and
# what /etc/default/journal says about this node.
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
  securityContext:
    # The package's user `journal`, so that the pod and the service can use each other's files.
    runAsUser: 60740
    runAsGroup: 60740
    runAsNonRoot: true
    seccompProfile:
      type: RuntimeDefault
  containers:
  - name: journal-server
    image: localhost/journal:0.1.0
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities: {drop: [ALL]}
    command:
    - journal-server
    - --config=/etc/journal/journal.toml
    - --name=a
    - --initial-cluster=a=10.0.0.1:7400,b=10.0.0.2:7400,c=10.0.0.3:7400
    # For the probes and for Prometheus. This port asks for no certificate.
    - --metrics-listen=0.0.0.0:7401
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
    hostPath: {path: /var/lib/journal, type: Directory}
