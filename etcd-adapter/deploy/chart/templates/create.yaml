{{- /*
Only the install creates the journal. If all volumes are lost later, the adapters must wait with their stores instead of
serving an empty cluster.

The Job is no post-install hook, because `helm install --wait` runs those only once the adapters are ready. So a
rollback to this revision runs it again. The hook `exists` refuses that rollback while the journal is missing.
*/}}
{{- if and .Release.IsInstall .Values.journal.create }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "journal.metadata" (list . "create-kubernetes") | nindent 2 }}
spec:
  backoffLimit: 100
  template:
    metadata:
      {{- include "journal.podMetadata" (list . "create" dict) | nindent 6 }}
    spec:
      {{- include "journal.pod" (list . dict) | nindent 6 }}
      restartPolicy: OnFailure
      containers:
        - name: create
          {{- include "journal.container" . | nindent 10 }}
          command: [journal, create, kubernetes, --policy=checkpointed, --timeout=10m]
          volumeMounts: [{name: tls, mountPath: /tls}]
      volumes:
        {{- include "journal.certificate" (list . "tls" "admin") | nindent 8 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- $hook := dict "helm.sh/hook" "pre-rollback" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
  {{- include "journal.metadata" (list . "exists" (dict "annotations" $hook)) | nindent 2 }}
spec:
  backoffLimit: 0
  template:
    metadata:
      {{- include "journal.podMetadata" (list . "exists" dict) | nindent 6 }}
    spec:
      {{- include "journal.pod" (list . dict) | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: exists
          {{- include "journal.container" . | nindent 10 }}
          command: [journal, quota, kubernetes, --timeout=1m]
          volumeMounts: [{name: tls, mountPath: /tls}]
      volumes:
        {{- include "journal.certificate" (list . "tls" "admin") | nindent 8 }}
{{- end }}
