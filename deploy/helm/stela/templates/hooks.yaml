{{- $schedule := list }}
{{- with .Values.backup }}
{{- if .location }}
{{- $schedule = list "--to" .location "--every" .every "--keep" (toString (int .keep)) }}
{{- if .log }}{{ $schedule = append $schedule "--log" }}{{ end }}
{{- if .testRestore }}{{ $schedule = concat $schedule (list "--test-restore" .testRestore) }}{{ end }}
{{- end }}
{{- end }}
{{- $drain := dict "script" "drain" "events" "pre-upgrade,pre-rollback" }}
{{- $configure := dict "script" "configure" "events" "post-install,post-upgrade,post-rollback" "args" $schedule }}
{{- range $hook := list $drain $configure }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $.Release.Name }}-{{ $hook.script }}
  labels:
    {{- include "stela.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $hook.events }}
    # A failed job stays, so that its log can be read.
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # The scripts retry by themselves, and may continue after Helm's --timeout. A drain continues in the nameserver.
  activeDeadlineSeconds: 3600
  template:
    metadata:
      labels:
        {{- include "stela.roleSelector" (list $ $hook.script) | nindent 8 }}
    spec:
      {{- include "stela.scriptPod" (set $hook "root" $) | nindent 6 }}
{{- end }}
