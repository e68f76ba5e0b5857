{{/* The name of all objects. A StatefulSet's name may have 52 characters. */}}
{{- define "leveret.name" -}}
{{- $name := ternary .Release.Name (printf "%s-leveret" .Release.Name) (contains "leveret" .Release.Name) -}}
{{- $name | trunc 52 | trimSuffix "-" -}}
{{- end -}}

{{- define "leveret.selector" -}}
app.kubernetes.io/name: leveret
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "leveret.labels" -}}
{{ include "leveret.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end -}}

{{- define "leveret.secretName" -}}
{{- .Values.auth.existingSecret | default (include "leveret.name" .) -}}
{{- end -}}

{{- define "leveret.config" -}}
cluster_formation.peer_discovery_backend = k8s
cluster_formation.target_cluster_size_hint = {{ int .Values.replicas }}
{{ .Values.config }}
{{- end -}}
