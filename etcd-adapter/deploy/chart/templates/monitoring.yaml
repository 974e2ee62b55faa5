{{- if .Values.monitoring.prometheus }}
{{- $cluster := .Values.monitoring.cluster | default (print .Release.Namespace "/" .Release.Name) }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "journal.metadata" (list . "" (pick .Values.monitoring "labels")) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "journal.selector" (list . "") | nindent 6 }}
  podMetricsEndpoints:
    {{- /* By the name of a port, and by component: the jobs that the alert rules name. */}}
    {{- $jobs := dict "metrics" (dict "journal" "journal" "adapter" "etcd-adapter" "archiver" "etcd-archive") }}
    {{- range .Values.split }}
    {{- $_ := set $jobs.metrics (print . "-adapter") (print "etcd-adapter-" .) }}
    {{- $_ = set $jobs (print "metrics-" .) (dict "archiver" (print "etcd-archive-" .)) }}
    {{- end }}
    {{- range $port, $components := $jobs }}
    - port: {{ $port }}
      interval: 15s
      relabelings:
        # A pod's address changes at each restart, but its name does not.
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
        - {targetLabel: cluster, replacement: {{ quote $cluster }}}
        {{- range $component, $job := $components }}
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]
          regex: {{ $component }}
          targetLabel: job
          replacement: {{ $job }}
        {{- end }}
    {{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "journal.metadata" (list . "" (pick .Values.monitoring "labels")) | nindent 2 }}
spec:
  groups:
    {{- range list "files/journal-alerts.yaml" "files/adapter-alerts.yaml" }}
    {{- $groups := ($.Files.Get . | fromYaml).groups | required (print . " has no rules") }}
    {{- range $group := $groups }}
    {{- range $rule := $group.rules }}
    {{- /* Each release brings these rules, so each copy must leave the clusters of the others alone. */}}
    {{- $_ := set $rule "expr" (printf "(%s) and on (cluster) up{cluster=%q}" $rule.expr $cluster) }}
    {{- with $.Values.monitoring.runbookBase }}
    {{- $page := regexFind "/docs/reference/[^/]*$" $rule.annotations.runbook_url }}
    {{- $_ := set $rule.annotations "runbook_url" (print (trimSuffix "/" .) $page) }}
    {{- end }}
    {{- end }}
    {{- end }}
    {{- toYaml $groups | nindent 4 }}
    {{- end }}
{{- end }}
{{- if .Values.monitoring.dashboards }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "journal.metadata" (list . "dashboards" (dict "labels" (dict "grafana_dashboard" "1"))) | nindent 2 }}
data:
  {{- (.Files.Glob "files/*-dashboard.json").AsConfig | nindent 2 }}
{{- end }}
