{{/* Templates with more than one argument take a list, whose first item is the root context. */}}

{{- define "journal.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* (root, component) */}}
{{- define "journal.selector" -}}
app.kubernetes.io/name: kube-journal
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
{{- with last . }}
app.kubernetes.io/component: {{ . }}
{{- end }}
{{- end }}

{{/*
(root, component, and optionally a dict with more `labels` and `annotations`): the metadata of the object
RELEASE-COMPONENT. In `merge`, the first map wins, so no value changes a label that a selector uses.
*/}}
{{- define "journal.metadata" -}}
{{- $ := first . }}
{{- $more := index (append . dict) 2 }}
{{- $own := include "journal.selector" (slice . 0 2) | fromYaml }}
{{- $usual := dict "app.kubernetes.io/managed-by" $.Release.Service "helm.sh/chart" (print $.Chart.Name "-" $.Chart.Version | replace "+" "_") -}}
name: {{ list $.Release.Name (index . 1) | compact | join "-" }}
namespace: {{ $.Release.Namespace | quote }}
labels: {{ merge $own ($more.labels | default dict) $.Values.commonLabels $usual | toJson }}
annotations: {{ merge (dict) ($more.annotations | default dict) $.Values.commonAnnotations | toJson }}
{{- end }}

{{/* (root, component, its values): the metadata of a pod in a template. */}}
{{- define "journal.podMetadata" -}}
{{- $all := (first .).Values }}
{{- $own := include "journal.selector" (slice . 0 2) | fromYaml -}}
labels: {{ merge $own ((last .).podLabels | default dict) $all.podLabels $all.commonLabels | toJson }}
annotations: {{ merge (dict) ((last .).podAnnotations | default dict) $all.podAnnotations | toJson }}
{{- end }}

{{/* (root, component): the full name of the Service RELEASE-COMPONENT. */}}
{{- define "journal.domain" -}}
{{- $ := first . -}}
{{ list $.Release.Name (last .) | compact | join "-" }}.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}
{{- end }}

{{/* (root, component, replicas, format): a list with commas. The format gets a pod's name and its domain. */}}
{{- define "journal.pods" -}}
{{- $ := first . }}
{{- $component := index . 1 }}
{{- $format := last . }}
{{- range $number := until (int (index . 2)) }}
{{- if $number }},{{ end }}
{{- printf $format (printf "%s-%s-%d" $.Release.Name $component $number) (include "journal.domain" (list $ $component)) }}
{{- end }}
{{- end }}

{{/*
The sets of adapters: `main`, and one for each kind in `split`. `service` and `component` are the suffixes of their
objects' names, and `--kind` adds `offset` to all ports. A kind has the adapters' values, except for their affinity.
*/}}
{{- define "journal.stores" -}}
main: {{ merge (dict "service" "" "component" "adapter" "offset" 0) .Values.adapter | toJson }}
{{- range $kind := .Values.split }}
{{- $offset := get (dict "events" 100 "leases" 200 "pods" 300) $kind }}
{{- $own := dict "kind" $kind "service" $kind "component" (print $kind "-adapter") "offset" $offset }}
{{ $kind }}: {{ merge $own (get $.Values.kinds $kind | default dict | deepCopy) (omit $.Values.adapter "affinity") | toJson }}
{{- end }}
{{- end }}

{{/*
(root, kind): `true` if the kind's adapters may have to wait for the operator's `etcd-adapter split`. That is so from
the release that adds them to existing data, until a later release finds one of them ready.
*/}}
{{- define "journal.awaitsSplit" -}}
{{- $ := first . }}
{{- with lookup "apps/v1" "StatefulSet" $.Release.Namespace (printf "%s-%s-adapter" $.Release.Name (last .)) }}
{{- if and (eq .spec.updateStrategy.type "OnDelete") (not (dig "status" "readyReplicas" 0 .)) }}true{{ end }}
{{- else }}
{{- $volume := lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-journal-0" $.Release.Name) }}
{{- if or $.Release.IsUpgrade $volume }}true{{ end }}
{{- end }}
{{- end }}

{{- define "journal.scheme" -}}
{{ ternary "https" "http" .Values.tls.clients }}
{{- end }}

{{/*
(root, the values of a component, or an empty dict): what all pods have. By default, a pod goes to the adapters'
machines. It does not get their affinity to pods, because a rule that keeps adapters apart would leave it no machine.
*/}}
{{- define "journal.pod" -}}
{{- $ := first . }}
{{- $isNode := hasKey (last .) "storage" }}
{{- $machines := ternary $.Values.journal $.Values.adapter $isNode -}}
automountServiceAccountToken: false
# A Service named etcd or journal would set variables that the programs read as settings.
enableServiceLinks: false
securityContext: {{ toJson $.Values.podSecurityContext }}
imagePullSecrets: {{ toJson $.Values.image.pullSecrets }}
nodeSelector: {{ (last .).nodeSelector | default $machines.nodeSelector | toJson }}
tolerations: {{ (last .).tolerations | default $machines.tolerations | toJson }}
{{- with (last .).affinity | default (pick $machines.affinity "nodeAffinity") }}
affinity: {{ toJson . }}
{{- end }}
{{- with $.Values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- end }}

{{/* What all containers have. The variables make every program use the certificate of the volume `tls`. */}}
{{- define "journal.container" -}}
image: {{ include "journal.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext: {{ toJson .Values.securityContext }}
env:
  - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: JOURNAL_ENDPOINTS, value: {{ include "journal.pods" (list . "journal" .Values.journal.replicas "%s.%s:7400") | quote }}}
  - {name: JOURNAL_CA_FILE, value: /tls/ca.crt}
  - {name: JOURNAL_CERT_FILE, value: /tls/tls.crt}
  - {name: JOURNAL_KEY_FILE, value: /tls/tls.key}
{{- end }}

{{/* (the values of a component): continues the `env` of journal.container with the operator's variables. */}}
{{- define "journal.variables" -}}
{{- range .extraEnv }}
  - {{ toJson . }}
{{- end }}
{{- with .extraEnvFrom }}
envFrom: {{ toJson . }}
{{- end }}
{{- end }}

{{/* (root, holder): the name of the Secret with the holder's certificate. */}}
{{- define "journal.secret" -}}
{{ get (first .).Values.tls.existingSecrets (last .) | default (printf "%s-%s-tls" (first .).Release.Name (last .)) }}
{{- end }}

{{/* (root, volume, holder): a volume with that Secret. */}}
{{- define "journal.certificate" -}}
- {name: {{ index . 1 }}, secret: {secretName: {{ include "journal.secret" . | quote }}, defaultMode: 288}}
{{- end }}

{{/* (root, an item of journal.stores): the address of its Service. */}}
{{- define "journal.address" -}}
{{ include "journal.domain" (list (first .) (last .).service) }}:{{ add 2379 (last .).offset }}
{{- end }}

{{/* (root, addresses): the flags with which a command calls these adapters. */}}
{{- define "journal.client" -}}
{{- $ := first . -}}
- --endpoints={{ last . }}
{{- if $.Values.tls.clients }}
- --cacert=/client/ca.crt
- --cert=/client/tls.crt
- --key=/client/tls.key
{{- end }}
{{- end }}

{{/* (root, component) */}}
{{- define "journal.spread" -}}
{{- $zones := (first .).Values.zones -}}
topologySpreadConstraints:
  {{- range $label, $required := dict "kubernetes.io/hostname" true $zones.label $zones.required }}
  - topologyKey: {{ $label }}
    maxSkew: 1
    whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" $required }}
    nodeTaintsPolicy: Honor
    labelSelector:
      matchLabels:
        {{- include "journal.selector" $ | nindent 8 }}
  {{- end }}
{{- end }}

{{/* There is no startup probe, because a replay may take longer than any limit, and /livez succeeds during it. */}}
{{- define "journal.probes" -}}
livenessProbe:
  httpGet: {port: metrics, path: /livez}
  timeoutSeconds: 15
  failureThreshold: 8
readinessProbe:
  httpGet: {port: metrics, path: /readyz}
  periodSeconds: 2
  timeoutSeconds: 15
{{- end }}

{{/* (root, component): the headless Service and the disruption budget of a StatefulSet. */}}
{{- define "journal.set" -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "journal.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  # A pod becomes ready only after the others have reached it by its name.
  publishNotReadyAddresses: true
  selector:
    {{- include "journal.selector" . | nindent 4 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "journal.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "journal.selector" . | nindent 6 }}
{{- end }}
