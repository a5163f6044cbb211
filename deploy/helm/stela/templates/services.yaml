apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "stela.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "stela.roleSelector" (list . "nameserver") | nindent 4 }}
  ports:
    - {name: stela, port: 6527, targetPort: stela}
{{- range $role := list "nameserver" "tablet" }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-{{ $role }}
  labels:
    {{- include "stela.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $role }}
spec:
  clusterIP: None
  # A server becomes ready only after the others have reached it by name.
  publishNotReadyAddresses: true
  selector:
    {{- include "stela.roleSelector" (list $ $role) | nindent 4 }}
  ports:
    - {name: stela, port: {{ include "stela.port" $role }}, targetPort: stela}
{{- end }}
