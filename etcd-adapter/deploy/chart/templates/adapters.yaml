{{- range $kind := list "events" "leases" "pods" }}
{{- $set := lookup "apps/v1" "StatefulSet" $.Release.Namespace (printf "%s-%s-adapter" $.Release.Name $kind) }}
{{- if and (not (has $kind $.Values.split)) (dig "spec" "replicas" 0 $set) }}
{{- fail (printf "%s have a journal of their own: keep them in `split`, or merge them back first, as standalone/sharding.md describes, and scale the StatefulSet %s to 0" $kind $set.metadata.name) }}
{{- end }}
{{- end }}
{{- range $values := include "journal.stores" . | fromYaml }}
{{- $self := list $ $values.component }}
{{- $scheme := include "journal.scheme" $ }}
{{- $host := printf "$(POD).%s" (include "journal.domain" $self) }}
---
{{ include "journal.set" $self }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "journal.metadata" (list $ $values.service (pick $.Values.service "annotations")) | nindent 2 }}
spec:
  type: {{ $.Values.service.type }}
  ports: [{name: client, port: {{ add 2379 $values.offset }}, targetPort: client}]
  selector:
    {{- include "journal.selector" $self | nindent 4 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "journal.metadata" $self | nindent 2 }}
spec:
  replicas: {{ $values.replicas }}
  serviceName: {{ $.Release.Name }}-{{ $values.component }}
  podManagementPolicy: Parallel
  minReadySeconds: 5
  {{- if $values.kind }}
  # Helm does not wait for the pods of a set with OnDelete. Otherwise `--wait` would fail, or undo the upgrade.
  updateStrategy: {type: {{ if include "journal.awaitsSplit" (list $ $values.kind) }}OnDelete{{ else }}RollingUpdate{{ end }}}
  {{- end }}
  selector:
    matchLabels:
      {{- include "journal.selector" $self | nindent 6 }}
  template:
    metadata:
      {{- include "journal.podMetadata" (append $self $values) | nindent 6 }}
    spec:
      {{- include "journal.pod" (list $ $values) | nindent 6 }}
      {{- include "journal.spread" $self | nindent 6 }}
      containers:
        - name: etcd-adapter
          {{- include "journal.container" $ | nindent 10 }}
          {{- include "journal.variables" $values | nindent 10 }}
          command:
            - etcd-adapter
            - --name=$(POD)
            {{- with $values.kind }}
            # The adapter derives its own ports and directories from those below.
            - --kind={{ . }}
            {{- end }}
            - --data-dir=/store/data
            - --auto-compaction-retention={{ $.Values.compactionRetention }}
            - --record-dir=/record
            - --listen-client-urls={{ $scheme }}://{{ $.Values.listenAddress }}:2379
            - --advertise-client-urls={{ $scheme }}://{{ $host }}:2379
            - --listen-metrics-urls=http://{{ $.Values.listenAddress }}:2381
            - --listen-peer-urls=https://{{ $.Values.listenAddress }}:2380
            - --initial-advertise-peer-urls=https://{{ $host }}:2380
            - --initial-cluster={{ include "journal.pods" (list $ $values.component $values.replicas "%[1]s=https://%[1]s.%[2]s:2380") }}
            - --peer-trusted-ca-file=/tls/ca.crt
            - --peer-cert-file=/tls/tls.crt
            - --peer-key-file=/tls/tls.key
            {{- if $.Values.tls.clients }}
            - --client-cert-auth=true
            - --trusted-ca-file=/server/ca.crt
            - --cert-file=/server/tls.crt
            - --key-file=/server/tls.key
            {{- end }}
            {{- range $values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          ports:
            - {name: client, containerPort: {{ add 2379 $values.offset }}}
            - {name: peer, containerPort: {{ add 2380 $values.offset }}}
            - {name: metrics, containerPort: {{ add 2381 $values.offset }}}
          {{- include "journal.probes" $ | nindent 10 }}
          # The Service must stop sending new connections here before the adapter tells its clients to reconnect.
          lifecycle: {preStop: {sleep: {seconds: 5}}}
          resources: {{ toJson $values.resources }}
          volumeMounts:
            - {name: store, mountPath: /store}
            - {name: record, mountPath: /record{{ with $values.kind }}-{{ . }}{{ end }}}
            - {name: tls, mountPath: /tls}
            {{- if $.Values.tls.clients }}
            - {name: server, mountPath: /server}
            {{- end }}
      volumes:
        - {name: store, emptyDir: {medium: Memory, sizeLimit: {{ $values.storeSize }}}}
        # This one is on the machine's disk, so the pod still knows its cluster after a reboot.
        - {name: record, emptyDir: {}}
        {{- include "journal.certificate" (list $ "tls" "adapter") | nindent 8 }}
        {{- if $.Values.tls.clients }}
        {{- include "journal.certificate" (list $ "server" "server") | nindent 8 }}
        {{- end }}
{{- end }}
