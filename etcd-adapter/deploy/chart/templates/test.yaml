# `helm test`: the nodes answer, and the adapters serve a read through their Service.
apiVersion: v1
kind: Pod
metadata:
  {{- include "journal.metadata" (list . "test") | nindent 2 }}
  annotations:
    helm.sh/hook: test
spec:
  {{- include "journal.pod" (list . .Values.adapter) | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: status
      {{- include "journal.container" . | nindent 6 }}
      command: [journal, status, --timeout=1m]
      volumeMounts: [{name: tls, mountPath: /tls}]
    {{- range $journal, $values := include "journal.stores" . | fromYaml }}
    - name: {{ $journal }}
      {{- include "journal.container" $ | nindent 6 }}
      command:
        - etcd-adapter
        - partitions
        {{- include "journal.client" (list $ $values.service) | nindent 8 }}
      {{- if $.Values.tls.clients }}
      volumeMounts: [{name: client, mountPath: /client}]
      {{- end }}
    {{- end }}
  volumes:
    {{- include "journal.certificate" (list . "tls" "admin") | nindent 4 }}
    {{- if .Values.tls.clients }}
    {{- include "journal.certificate" (list . "client" "client") | nindent 4 }}
    {{- end }}
