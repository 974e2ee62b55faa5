{{- with .Values.networkPolicy }}
{{- if .enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "journal.metadata" (list $ "") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "journal.selector" (list $ "") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "journal.selector" (list $ "") | nindent 14 }}
    - ports: [{port: 2379}]
      {{- with .clients }}
      from: {{ toJson . }}
      {{- end }}
    {{- if .monitoring }}
    - ports: [{port: 7401}, {port: 2381}, {port: 2384}]
      from: {{ toJson .monitoring }}
    {{- else if $.Values.monitoring.prometheus }}
    {{- fail "Prometheus could not reach the metrics ports: name its pods in networkPolicy.monitoring" }}
    {{- end }}
{{- end }}
{{- end }}
