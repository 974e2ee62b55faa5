# `helm test`: the nodes answer, and the adapters serve a read through their Service. Each check has a pod of its own,
# because `helm test --logs` fails on a pod with several containers.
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
  volumes:
    {{- include "journal.certificate" (list . "tls" "admin") | nindent 4 }}
{{- range $journal, $values := include "journal.stores" . | fromYaml }}
---
apiVersion: v1
kind: Pod
metadata:
  {{- include "journal.metadata" (list $ (printf "test-%s" $journal)) | nindent 2 }}
  annotations:
    helm.sh/hook: test
spec:
  {{- include "journal.pod" (list $ $.Values.adapter) | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: read
      {{- include "journal.container" $ | nindent 6 }}
      command:
        - etcd-adapter
        - partitions
        {{- include "journal.client" (list $ $values.service) | nindent 8 }}
      {{- if $.Values.tls.clients }}
      volumeMounts: [{name: client, mountPath: /client}]
  volumes:
    {{- include "journal.certificate" (list $ "client" "client") | nindent 4 }}
      {{- end }}
{{- end }}
