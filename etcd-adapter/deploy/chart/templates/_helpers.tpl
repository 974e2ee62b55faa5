{{/* Templates with more than one argument take a list, whose first item is the root context. */}}

{{- define "journal.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* (root, component) */}}
{{- define "journal.selector" -}}
app.kubernetes.io/name: journal
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
{{- with last . }}
app.kubernetes.io/component: {{ . }}
{{- end }}
{{- end }}

{{/* (root, component): the metadata of the object RELEASE-COMPONENT. */}}
{{- define "journal.metadata" -}}
name: {{ list (first .).Release.Name (last .) | compact | join "-" }}
namespace: {{ (first .).Release.Namespace | quote }}
labels:
  {{- include "journal.selector" . | nindent 2 }}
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

{{/* The sets of adapters, by their journal. `service` and `component` are the suffixes of their objects' names. */}}
{{- define "journal.stores" -}}
kubernetes: {{ merge (dict "service" "" "component" "adapter") .Values.adapter | toJson }}
{{- if .Values.events.enabled }}
events: {{ merge (dict "service" "events" "component" "events-adapter") .Values.events | toJson }}
{{- end }}
{{- end }}

{{- define "journal.scheme" -}}
{{ ternary "https" "http" .Values.tls.clients }}
{{- end }}

{{/* (root, the values with nodeSelector and tolerations): what all pods have. */}}
{{- define "journal.pod" -}}
{{- $ := first . -}}
automountServiceAccountToken: false
# A Service named etcd or journal would set variables that the programs read as settings.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 60740
  runAsGroup: 60740
  fsGroup: 60740
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
imagePullSecrets: {{ toJson $.Values.image.pullSecrets }}
nodeSelector: {{ toJson (last .).nodeSelector }}
tolerations: {{ toJson (last .).tolerations }}
{{- with $.Values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- end }}

{{/* What all containers have. The variables make every program use the certificate of the volume `tls`. */}}
{{- define "journal.container" -}}
image: {{ include "journal.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
env:
  - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: JOURNAL_ENDPOINTS, value: {{ include "journal.pods" (list . "journal" .Values.journal.replicas "%s.%s:7400") | quote }}}
  - {name: JOURNAL_CA_FILE, value: /tls/ca.crt}
  - {name: JOURNAL_CERT_FILE, value: /tls/tls.crt}
  - {name: JOURNAL_KEY_FILE, value: /tls/tls.key}
{{- end }}

{{/* (root, volume, holder): a volume with the Secret RELEASE-HOLDER-tls. */}}
{{- define "journal.certificate" -}}
- {name: {{ index . 1 }}, secret: {secretName: {{ (first .).Release.Name }}-{{ last . }}-tls, defaultMode: 288}}
{{- end }}

{{/* (root, service): the flags with which a command calls the adapters of a Service. */}}
{{- define "journal.client" -}}
{{- $ := first . -}}
- --endpoints={{ include "journal.domain" . }}:2379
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
