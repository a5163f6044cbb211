{{- range $role := list "nameserver" "tablet" }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $.Release.Name }}-{{ $role }}
  labels:
    {{- include "stela.labels" $ | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "stela.roleSelector" (list $ $role) | nindent 6 }}
{{- end }}
