# `helm test`: the nodes answer, and the adapters serve a read through their Service. Each check has a pod of its own,
# because `helm test --logs` fails on a pod with several containers.
{{- $more := dict "labels" .Values.podLabels "annotations" (merge (dict "helm.sh/hook" "test") .Values.podAnnotations) }}
apiVersion: v1
kind: Pod
metadata:
  {{- include "journal.metadata" (list . "test" $more) | nindent 2 }}
spec:
  {{- include "journal.pod" (list . dict) | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: status
      {{- include "journal.container" . | nindent 6 }}
      command: [journal, status, --timeout=1m]
      volumeMounts: [{name: tls, mountPath: /tls}]
  volumes:
    {{- include "journal.certificate" (list . "tls" "admin") | nindent 4 }}
{{- range $name, $values := include "journal.stores" . | fromYaml }}
---
apiVersion: v1
kind: Pod
metadata:
  {{- include "journal.metadata" (list $ (printf "test-%s" $name) $more) | nindent 2 }}
spec:
  {{- include "journal.pod" (list $ dict) | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: read
      {{- include "journal.container" $ | nindent 6 }}
      command:
        - etcd-adapter
        - partitions
        {{- include "journal.client" (list $ (include "journal.address" (list $ $values))) | nindent 8 }}
      {{- if $.Values.tls.clients }}
      volumeMounts: [{name: client, mountPath: /client}]
  volumes:
    {{- include "journal.certificate" (list $ "client" "client") | nindent 4 }}
      {{- end }}
{{- end }}
