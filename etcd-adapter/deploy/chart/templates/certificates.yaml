{{- if .Values.tls.generate }}
{{- /* By authority and holder: the common name, and then the hosts. */}}
{{- $journal := dict "admin" (list "journal:admin") "archiver" (list "journal:archiver") }}
{{- $_ := set $journal "journal" (list "journal:node:any" (print "*." (include "journal.domain" (list . "journal"))) "127.0.0.1") }}
{{- $server := concat (list "etcd" "localhost" "127.0.0.1") .Values.tls.extraHosts }}
{{- $_ = set $journal "adapter" (list "journal:adapter:any") }}
{{- range $values := include "journal.stores" . | fromYaml }}
{{- $pods := print "*." (include "journal.domain" (list $ $values.component)) }}
{{- $_ := set $journal "adapter" (append $journal.adapter $pods) }}
{{- $service := list $.Release.Name $values.service | compact | join "-" }}
{{- $local := print $service "." $.Release.Namespace }}
{{- $server = concat $server (list $pods $service $local (print $local ".svc") (include "journal.domain" (list $ $values.service))) }}
{{- end }}

{{- range $authority, $holders := dict "journal-ca" $journal "client-ca" (dict "server" $server "client" (list "root")) }}
{{- $missing := list }}
{{- range $holder, $_ := $holders }}
{{- if not (get $.Values.tls.existingSecrets $holder) }}{{ $missing = append $missing $holder }}{{ end }}
{{- end }}
{{- if not $missing }}{{ continue }}{{ end }}
{{- if lt (len $missing) (len $holders) }}
{{- fail (printf "tls.existingSecrets must also name %s, because certificates of different authorities do not work together" (join ", " $missing)) }}
{{- end }}
{{- $name := print $.Release.Name "-" $authority }}
{{- $ca := "" }}
{{- with lookup "v1" "Secret" $.Release.Namespace $name }}
{{- $ca = buildCustomCert (index .data "tls.crt") (index .data "tls.key") }}
{{- else }}
{{- if lookup "apps/v1" "StatefulSet" $.Release.Namespace (print $.Release.Name "-journal") }}
{{- fail (printf "the Secret %s is missing, and a new authority would lock out running pods and clients: put it back, or uninstall (the volumes stay) and install again" $name) }}
{{- end }}
{{- $ca = genCAWithKey $name 3650 (genPrivateKey "ecdsa") }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  # Kept like the volumes, so that the clients' certificates still work after a new install.
  {{- include "journal.metadata" (list $ $authority (dict "annotations" (dict "helm.sh/resource-policy" "keep"))) | nindent 2 }}
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}

{{- range $holder, $names := $holders }}
{{- $addresses := list }}
{{- $hosts := list }}
{{- range rest $names }}
{{- if regexMatch "^[0-9.]+$|:" . }}{{ $addresses = append $addresses . }}{{ else }}{{ $hosts = append $hosts . }}{{ end }}
{{- end }}
{{- $signed := genSignedCertWithKey (first $names) $addresses $hosts (int $.Values.tls.days) $ca (genPrivateKey "ecdsa") }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "journal.metadata" (list $ (print $holder "-tls")) | nindent 2 }}
type: kubernetes.io/tls
data:
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $signed.Cert }}
  tls.key: {{ b64enc $signed.Key }}
{{- end }}
{{- end }}
{{- end }}
