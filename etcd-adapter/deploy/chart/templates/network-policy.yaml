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
    {{- $stores := include "journal.stores" $ | fromYaml }}
    - ports:
        {{- range $stores }}
        - port: {{ add 2379 .offset }}
        {{- end }}
      {{- with .clients }}
      from: {{ toJson . }}
      {{- end }}
    {{- if .monitoring }}
    - ports:
        - port: 7401
        {{- range $stores }}
        - port: {{ add 2381 .offset }}
        - port: {{ add 2384 .offset }}
        {{- end }}
      from: {{ toJson .monitoring }}
    {{- else if $.Values.monitoring.prometheus }}
    {{- fail "Prometheus could not reach the metrics ports: name its pods in networkPolicy.monitoring" }}
    {{- end }}
{{- end }}
{{- end }}
