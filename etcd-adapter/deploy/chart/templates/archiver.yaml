{{- $values := .Values.archiver }}
{{- if $values.to }}
{{- $isOnClaim := and $values.claimName (regexMatch "^/archive(/|$)" $values.to) }}
{{- if not (or $isOnClaim (regexMatch "^(s3|gs|az)://" $values.to)) }}
{{- fail "archiver.to must be the URL of a bucket, or /archive with archiver.claimName: any other directory is lost with the pod" }}
{{- end }}
{{- $self := list . "archiver" }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "journal.metadata" $self | nindent 2 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "journal.selector" $self | nindent 6 }}
  template:
    metadata:
      {{- include "journal.podMetadata" (append $self $values) | nindent 6 }}
    spec:
      {{- include "journal.pod" (list . $values) | nindent 6 }}
      {{- with $values.serviceAccountName }}
      serviceAccountName: {{ . }}
      {{- end }}
      containers:
        {{- /* The archivers share a pod, because most claims can be mounted on only one machine. */}}
        {{- $stores := include "journal.stores" . | fromYaml }}
        {{- range $name := prepend .Values.split "main" }}
        {{- $store := get $stores $name }}
        - name: {{ list $store.kind "archiver" | compact | join "-" }}
          {{- include "journal.container" $ | nindent 10 }}
          {{- if $values.keySecretName }}
            - {name: ETCD_ARCHIVE_KEY_FILE, value: /key/archive.key}
          {{- end }}
          {{- $from := $values.extraEnvFrom }}
          {{- with $values.secretName }}{{ $from = prepend $from (dict "secretRef" (dict "name" .)) }}{{ end }}
          {{- include "journal.variables" (dict "extraEnv" $values.extraEnv "extraEnvFrom" $from) | nindent 10 }}
          command:
            - etcd-adapter
            - archive
            - run
            {{- with $store.kind }}
            - --kind={{ . }}
            {{- end }}
            - {{ print "--to=" $values.to | quote }}
            - --metrics-listen={{ $.Values.listenAddress }}:2384
            {{- range $values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          ports: [{name: {{ list "metrics" $store.kind | compact | join "-" }}, containerPort: {{ add 2384 $store.offset }}}]
          resources: {{ toJson $values.resources }}
          volumeMounts:
            - {name: tls, mountPath: /tls}
            - {name: work, mountPath: /tmp}
            {{- if $values.keySecretName }}
            - {name: key, mountPath: /key}
            {{- end }}
            {{- if $values.claimName }}
            - {name: archive, mountPath: /archive}
            {{- end }}
        {{- end }}
      volumes:
        - {name: work, emptyDir: {}}
        {{- include "journal.certificate" (list . "tls" "archiver") | nindent 8 }}
        {{- with $values.keySecretName }}
        - {name: key, secret: {secretName: {{ . }}, defaultMode: 288}}
        {{- end }}
        {{- with $values.claimName }}
        - {name: archive, persistentVolumeClaim: {claimName: {{ . }}}}
        {{- end }}
{{- end }}
