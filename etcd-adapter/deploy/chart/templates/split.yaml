{{- /*
Makes the journals of the kinds that this release adds. With `--only-new`, the command leaves a store alone that holds
a Kubernetes cluster, because only the operator can stop its API servers. So a rollback may run the Job again.
*/}}
{{- $added := list }}
{{- range .Values.split }}
{{- if not (lookup "apps/v1" "StatefulSet" $.Release.Namespace (printf "%s-%s-adapter" $.Release.Name .)) }}
{{- $added = append $added . }}
{{- end }}
{{- end }}
{{- if and $added (or .Release.IsUpgrade .Values.journal.create) }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* The name has the revision, because a Job cannot be changed. */}}
  {{- include "journal.metadata" (list . (print "split-" .Release.Revision)) | nindent 2 }}
spec:
  backoffLimit: 100
  template:
    metadata:
      {{- include "journal.podMetadata" (list . "split" dict) | nindent 6 }}
    spec:
      {{- include "journal.pod" (list . dict) | nindent 6 }}
      restartPolicy: OnFailure
      containers:
        # Fails and is restarted until the main adapters are ready.
        - name: split
          {{- include "journal.container" . | nindent 10 }}
          command:
            - etcd-adapter
            - split
            {{- range $added }}
            - {{ . }}
            {{- end }}
            - --only-new
            - --yes
            {{- $adapters := include "journal.pods" (list . "adapter" .Values.adapter.replicas "%s.%s:2379") }}
            {{- include "journal.client" (list . $adapters) | nindent 12 }}
          volumeMounts:
            - {name: tls, mountPath: /tls}
            - {name: work, mountPath: /tmp}
            {{- if .Values.tls.clients }}
            - {name: client, mountPath: /client}
            {{- end }}
      volumes:
        - {name: work, emptyDir: {}}
        {{- include "journal.certificate" (list . "tls" "admin") | nindent 8 }}
        {{- if .Values.tls.clients }}
        {{- include "journal.certificate" (list . "client" "client") | nindent 8 }}
        {{- end }}
{{- end }}
