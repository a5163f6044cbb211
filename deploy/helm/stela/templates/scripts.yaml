apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-scripts
  labels:
    {{- include "stela.labels" . | nindent 4 }}
data:
  {{- (.Files.Glob "scripts/*.sh").AsConfig | nindent 2 }}
