{{- if not .Values.auth.existingSecret }}
{{- $stored := (lookup "v1" "Secret" .Release.Namespace (include "leveret.name" .)).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "leveret.name" . }}
  labels: {{- include "leveret.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release, and their data need this password.
    helm.sh/resource-policy: keep
data:
  username: {{ .Values.auth.username | toString | b64enc | quote }}
  {{- range $key := list "password" "cookie" }}
  {{- $given := get $.Values.auth $key | toString | b64enc }}
  {{ $key }}: {{ $given | default (get $stored $key) | default (randAlphaNum 32 | b64enc) | quote }}
  {{- end }}
{{- end }}
