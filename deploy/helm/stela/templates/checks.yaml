{{- /* Rejects what the schema cannot express. This file renders nothing. */}}
{{- if or (gt (len .Release.Name) 41) (not (regexMatch "^[a-z][a-z0-9-]*$" .Release.Name)) }}
{{- fail (printf "invalid release name '%s': it must start with a letter, contain no dot, and have at most 41 characters" .Release.Name) }}
{{- end }}

{{- if and .Values.auth.adminSecretName (not (or .Values.tls.secretName .Values.auth.peerSecretName)) }}
{{- fail "auth.adminSecretName needs servers that authenticate each other: set tls.secretName or auth.peerSecretName" }}
{{- end }}

{{- if and (hasPrefix "/" .Values.backup.location) (not .Values.backup.claimName) }}
{{- fail (printf "backup.location %s is a directory: set backup.claimName to a ReadWriteMany claim" .Values.backup.location) }}
{{- end }}

{{- if and .Values.serviceMonitor.enabled .Values.auth.adminSecretName (not .Values.serviceMonitor.tokenSecretName) }}
{{- fail "Prometheus must log in because auth.adminSecretName is set: set serviceMonitor.tokenSecretName" }}
{{- end }}

{{- if (.Values.sql).enabled }}
{{- if and .Values.auth.adminSecretName (not .Values.sql.tlsSecretName) }}
{{- fail "SQL clients must log in because auth.adminSecretName is set, which needs TLS: set sql.tlsSecretName" }}
{{- else if not (or .Values.sql.tlsSecretName .Values.sql.allowAnonymous) }}
{{- fail "the SQL server would reject every client: set sql.tlsSecretName for logins, or sql.allowAnonymous" }}
{{- else if and .Values.sql.tlsSecretName (eq .Values.sql.tlsSecretName .Values.tls.secretName) }}
{{- fail "sql.tlsSecretName must differ from tls.secretName, whose key may have all permissions in the cluster" }}
{{- end }}
{{- end }}

{{- /* Older charts have no ConfigMap, and the StatefulSet is missing while its volumes are being enlarged. */}}
{{- $statefulSet := lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-nameserver" .Release.Name) }}
{{- $count := lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-nameserver-count" .Release.Name) }}
{{- $installed := dig "metadata" "annotations" "stela/nameservers" (dig "data" "replicas" "" $count) $statefulSet }}
{{- if and $installed (ne $installed (toString $.Values.nameserver.replicas)) }}
{{- fail (printf "nameserver.replicas cannot change from %s to %v, because the chart does not change the Raft membership: repeat the upgrade with --set nameserver.replicas=%s" $installed $.Values.nameserver.replicas $installed) }}
{{- end }}
