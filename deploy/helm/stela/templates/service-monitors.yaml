{{- if .Values.serviceMonitor.enabled }}
{{- $cluster := .Values.serviceMonitor.clusterLabel | default (printf "%s/%s" .Release.Namespace .Release.Name) }}
{{- range $role := list "nameserver" "tablet" }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $.Release.Name }}-{{ $role }}
  labels: {{ merge (include "stela.labels" $ | fromYaml) $.Values.serviceMonitor.labels | toJson }}
spec:
  selector:
    matchLabels:
      {{- include "stela.roleSelector" (list $ $role) | nindent 6 }}
  endpoints:
    - port: stela
      interval: {{ $.Values.serviceMonitor.interval }}
      # The alert rules and the dashboard in deploy/monitoring rely on these labels.
      relabelings:
        - {action: replace, targetLabel: job, replacement: stela-{{ $role }}}
        - {action: replace, targetLabel: cluster, replacement: {{ quote $cluster }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
      {{- with $.Values.tls.secretName }}
      scheme: https
      tlsConfig:
        serverName: {{ $.Release.Name }}.{{ include "stela.domain" $ }}
        ca:
          secret: {name: {{ quote . }}, key: ca.crt}
      {{- end }}
      {{- with $.Values.serviceMonitor.tokenSecretName }}
      authorization:
        credentials: {name: {{ quote . }}, key: token}
      {{- end }}
{{- end }}
{{- end }}
