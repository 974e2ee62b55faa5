{{- /*
Refuses a rollback that would remove a kind's adapters. Helm renders no template for a rollback, so the check in
adapters.yaml does not run. Instead, each revision has a hook that must create a ConfigMap, which is named after the
revision's kinds. A revision with any other kind occupies that name. One hook for each kind would be simpler, but Helm
leaves the earlier hooks behind when one is refused.
*/}}
{{- $own := prepend (sortAlpha .Values.split) "main" | join "-" }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- $hook := dict "helm.sh/hook" "pre-rollback" "helm.sh/hook-delete-policy" "hook-succeeded" "helm.sh/hook-weight" "1" }}
  {{- include "journal.metadata" (list . (print "has-more-than-" $own) (dict "annotations" $hook)) | nindent 2 }}
data: {rollback: allowed}
{{- range $other := list "main" "main-events" "main-leases" "main-pods" "main-events-leases" "main-events-pods" "main-leases-pods" }}
{{- $lacksKind := false }}
{{- range $.Values.split }}
{{- if not (contains . $other) }}{{ $lacksKind = true }}{{ end }}
{{- end }}
{{- if $lacksKind }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "journal.metadata" (list $ (print "has-more-than-" $other)) | nindent 2 }}
immutable: true
data: {rollback: refused}
{{- end }}
{{- end }}
