{{- /* A StatefulSet restarts one node even while another is down, and writes would then stop. */}}
{{- $nodes := lookup "apps/v1" "StatefulSet" .Release.Namespace (print .Release.Name "-journal") }}
{{- if and .Values.rollOut.enabled $nodes (lt (int (dig "status" "readyReplicas" 0 $nodes)) (int (dig "spec" "replicas" 0 $nodes))) }}
{{- fail "a node of the journal is not ready: repair it first, or set rollOut.enabled=false" }}
{{- end }}
{{- $running := "" }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (print .Release.Name "-adapter") }}
{{- $running = (first .spec.template.spec.containers).image }}
{{- end }}
{{- /* With `helm template`, nothing is found, and there is no hook: it would also run before the first install. */}}
{{- if and .Values.rollOut.enabled $running (ne $running (include "journal.image" .)) }}
{{- $values := .Values.adapter }}
{{- /* The kinds that have a journal to replay. */}}
{{- $kinds := list }}
{{- range $name, $store := omit (include "journal.stores" . | fromYaml) "main" }}
{{- if not (include "journal.awaitsSplit" (list $ $name)) }}{{ $kinds = append $kinds $store }}{{ end }}
{{- end }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- $hook := dict "helm.sh/hook" "pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation" }}
  {{- include "journal.metadata" (list . "roll-out" (dict "annotations" $hook)) | nindent 2 }}
spec:
  backoffLimit: 0
  template:
    metadata:
      {{- include "journal.podMetadata" (list . "roll-out" dict) | nindent 6 }}
    spec:
      {{- include "journal.pod" (list . dict) | nindent 6 }}
      restartPolicy: Never
      initContainers:
        {{- range $kinds }}
        - name: rehearse-{{ .kind }}
          {{- include "journal.container" $ | nindent 10 }}
          command: [etcd-adapter, rehearse, --kind={{ .kind }}, "--from=journal:kubernetes", --work-dir=/store]
          resources: {{ toJson .resources }}
          volumeMounts: [{name: reader, mountPath: /tls}, {name: store-{{ .kind }}, mountPath: /store}]
        {{- end }}
      {{- if not .Values.rollOut.compareFor }}
      containers:
      {{- end }}
        - name: rehearse
          {{- include "journal.container" . | nindent 10 }}
          command: [etcd-adapter, rehearse, "--from=journal:kubernetes", --work-dir=/store]
          resources: {{ toJson $values.resources }}
          volumeMounts: [{name: reader, mountPath: /tls}, {name: store, mountPath: /store}]
      {{- with .Values.rollOut.compareFor }}
        - name: canary
          {{- include "journal.container" $ | nindent 10 }}
          {{- /* An adapter refuses a flag beside its variable. */}}
          {{- $variables := list }}
          {{- range $values.extraEnv }}
          {{- if ne .name "ETCD_CHECKPOINT_TAIL_BYTES" }}{{ $variables = append $variables . }}{{ end }}
          {{- end }}
          {{- include "journal.variables" (dict "extraEnv" $variables "extraEnvFrom" $values.extraEnvFrom) | nindent 10 }}
          restartPolicy: Always
          command:
            - etcd-adapter
            - --name={{ $.Release.Name }}-canary-{{ $.Release.Revision }}
            - --data-dir=/store/data
            - --initial-cluster-state=existing
            - --advertise-client-urls={{ include "journal.scheme" $ }}://{{ include "journal.domain" (list $ "") }}:2379
            - --listen-metrics-urls=http://{{ $.Values.listenAddress }}:2381
            {{- range $values.extraArgs }}
            {{- if not (hasPrefix "--checkpoint-tail-bytes" .) }}
            - {{ quote . }}
            {{- end }}
            {{- end }}
            - --checkpoint-tail-bytes=0
          startupProbe:
            httpGet: {port: 2381, path: /readyz}
            periodSeconds: 2
            failureThreshold: 1800
          resources: {{ toJson $values.resources }}
          volumeMounts: [{name: adapter, mountPath: /tls}, {name: store, mountPath: /store}]
      containers:
        - name: compare
          {{- include "journal.container" $ | nindent 10 }}
            {{- with $.Values.rollOut.loginSecret }}
            - {name: ETCDCTL_USER, valueFrom: {secretKeyRef: {name: {{ quote . }}, key: user}}}
            {{- end }}
          command:
            - etcd-adapter
            - compare
            - --for={{ . }}
            - --canary=localhost:2381
            - --baseline={{ include "journal.pods" (list $ "adapter" $values.replicas "%s.%s:2381") }}
      {{- end }}
      volumes:
        - {name: store, emptyDir: {medium: Memory, sizeLimit: {{ $values.storeSize }}}}
        {{- range $kinds }}
        - {name: store-{{ .kind }}, emptyDir: {medium: Memory, sizeLimit: {{ .storeSize }}}}
        {{- end }}
        {{- include "journal.certificate" (list . "reader" "archiver") | nindent 8 }}
        {{- include "journal.certificate" (list . "adapter" "adapter") | nindent 8 }}
{{- end }}
