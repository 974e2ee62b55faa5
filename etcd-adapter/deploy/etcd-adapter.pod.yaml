# An adapter as a static pod: /etc/kubernetes/manifests/etcd-adapter.yaml. Set this machine's name and addresses, the
# journal's nodes, and the image's registry. See docs/standalone/install.md.
apiVersion: v1
kind: Pod
metadata:
  name: etcd-adapter
  namespace: kube-system
  # Not `component: etcd`, because `kubeadm upgrade plan` takes such a pod for an etcd of its own.
  labels:
    component: etcd-adapter
    tier: control-plane
spec:
  hostNetwork: true
  priorityClassName: system-node-critical
  securityContext:
    # The package's user `etcd-adapter`, so that the pod and the service can use each other's files.
    runAsUser: 60741
    runAsGroup: 60741
    runAsNonRoot: true
    seccompProfile:
      type: RuntimeDefault
  containers:
  - name: etcd-adapter
    image: localhost/journal:0.1.0
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities: {drop: [ALL]}
    command:
    - etcd-adapter
    - --name=cp1
    - --data-dir=/run/etcd-adapter
    - --record-dir=/var/lib/etcd-adapter
    - --journal-endpoints=10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400
    - --journal-ca-file=/etc/etcd-adapter/ca.crt
    - --journal-cert-file=/etc/etcd-adapter/tls.crt
    - --journal-key-file=/etc/etcd-adapter/tls.key
    - --listen-client-urls=https://10.0.0.11:2379,https://127.0.0.1:2379
    - --advertise-client-urls=https://10.0.0.11:2379
    - --listen-peer-urls=https://10.0.0.11:2380
    - --initial-advertise-peer-urls=https://10.0.0.11:2380
    - --initial-cluster=cp1=https://10.0.0.11:2380,cp2=https://10.0.0.12:2380,cp3=https://10.0.0.13:2380
    # The peer certificate must name the host of this adapter's peer URL, and no client's certificate may.
    - --peer-cert-file=/etc/etcd-adapter/tls.crt
    - --peer-key-file=/etc/etcd-adapter/tls.key
    - --peer-trusted-ca-file=/etc/etcd-adapter/ca.crt
    - --cert-file=/etc/etcd-adapter/etcd/tls.crt
    - --key-file=/etc/etcd-adapter/etcd/tls.key
    - --client-cert-auth=true
    - --trusted-ca-file=/etc/etcd-adapter/etcd/ca.crt
    # For the probes and for Prometheus. This port asks for no certificate.
    - --listen-metrics-urls=http://0.0.0.0:2381
    - --watch-progress-notify-interval=5s
    # Both probes are answered from the start. There is no startupProbe, because a replay of the journal may take longer
    # than any limit, and /livez succeeds during it.
    livenessProbe:
      httpGet: {host: 127.0.0.1, port: 2381, path: /livez}
      periodSeconds: 10
      timeoutSeconds: 15
      failureThreshold: 8
    readinessProbe:
      httpGet: {host: 127.0.0.1, port: 2381, path: /readyz}
      periodSeconds: 1
      timeoutSeconds: 15
      failureThreshold: 3
    resources:
      requests: {cpu: 100m, memory: 1Gi}
    volumeMounts:
    - {name: certificates, mountPath: /etc/etcd-adapter, readOnly: true}
    - {name: store, mountPath: /run/etcd-adapter}
    - {name: record, mountPath: /var/lib/etcd-adapter}
  volumes:
  - name: certificates
    hostPath: {path: /etc/etcd-adapter, type: Directory}
  # The store is in memory and outlives the pod. Anything that it lacks is replayed from the journal. The package
  # mounts a tmpfs of 3 GiB there at each boot.
  - name: store
    hostPath: {path: /run/etcd-adapter, type: Directory}
  # After a reboot, one small file here tells the adapter which cluster it has served. The package creates the folder.
  - name: record
    hostPath: {path: /var/lib/etcd-adapter, type: Directory}
