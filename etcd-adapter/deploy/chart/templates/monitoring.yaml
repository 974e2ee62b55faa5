{{- if .Values.monitoring.prometheus }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "journal.metadata" (list . "") | nindent 2 }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels:
      {{- include "journal.selector" (list . "") | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      interval: 15s
      relabelings:
        # A pod's address changes at each restart, but its name does not.
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
        # The jobs that the alert rules name.
        {{- range $component, $job := dict "journal" "journal" "adapter" "etcd-adapter" "events-adapter" "etcd-adapter-events" "archiver" "etcd-archive" }}
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]
          regex: {{ $component }}
          targetLabel: job
          replacement: {{ $job }}
        {{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "journal.metadata" (list . "") | nindent 2 }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  groups:
    {{- range list "files/journal-alerts.yaml" "files/adapter-alerts.yaml" }}
    {{- ($.Files.Get . | fromYaml).groups | required (print . " has no rules") | toYaml | nindent 4 }}
    {{- end }}
{{- end }}
{{- if .Values.monitoring.dashboards }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "journal.metadata" (list . "dashboards") | nindent 2 }}
    grafana_dashboard: "1"
data:
  {{- (.Files.Glob "files/*-dashboard.json").AsConfig | nindent 2 }}
{{- end }}
