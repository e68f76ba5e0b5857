apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "leveret.name" . }}
  labels: {{- include "leveret.labels" . | nindent 4 }}
data:
  enabled_plugins: "[rabbitmq_management, rabbitmq_prometheus]."
  rabbitmq.conf: | {{- include "leveret.config" . | nindent 4 }}
