{{- /* The values that an upgrade reuses from an older chart have no `sql`. */}}
{{- if (.Values.sql).enabled }}
{{- $sql := .Values.sql }}
{{- $repository := $sql.image.repository | default (printf "%s-sql" .Values.image.repository) }}
{{- $selector := include "stela.roleSelector" (list . "sql") | fromYaml }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-sql
  labels:
    {{- include "stela.labels" . | nindent 4 }}
  annotations: {{ toJson $sql.service.annotations }}
spec:
  type: {{ $sql.service.type }}
  selector: {{ toJson $selector }}
  # A client cancels a query over a second connection, which must reach the same pod.
  sessionAffinity: ClientIP
  ports:
    - {name: postgresql, port: 5432, targetPort: postgresql}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-sql
  labels:
    {{- include "stela.labels" . | nindent 4 }}
spec:
  replicas: {{ $sql.replicas }}
  selector:
    matchLabels: {{ toJson $selector }}
  template:
    metadata:
      labels: {{ merge (dict) $selector $sql.podLabels | toJson }}
      annotations: {{ toJson $sql.podAnnotations }}
    spec:
      {{- include "stela.pod" . | nindent 6 }}
      nodeSelector: {{ toJson $sql.nodeSelector }}
      tolerations: {{ toJson $sql.tolerations }}
      containers:
        - name: stela-sql
          image: {{ printf "%s:%s" $repository (coalesce $sql.image.tag .Values.image.tag .Chart.AppVersion) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          securityContext: {{ toJson .Values.containerSecurityContext }}
          terminationMessagePolicy: FallbackToLogsOnError
          args:
            - --nameservers={{ include "stela.nameservers" . }}
            - --cluster={{ .Values.clusterName }}
            {{- if .Values.tls.secretName }}
            - --tls-ca=/etc/stela-sql/cluster/ca.crt
            {{- end }}
            {{- if $sql.tlsSecretName }}
            - --listen-cert=/etc/stela-sql/tls/tls.crt
            - --listen-key=/etc/stela-sql/tls/tls.key
            {{- end }}
            {{- if $sql.allowAnonymous }}
            - --allow-anonymous
            {{- end }}
          env: {{ toJson $sql.extraEnv }}
          ports:
            - {name: postgresql, containerPort: 5432}
          readinessProbe:
            tcpSocket: {port: postgresql}
            periodSeconds: 5
          resources: {{ toJson $sql.resources }}
          volumeMounts:
            {{- if .Values.tls.secretName }}
            - {name: cluster, mountPath: /etc/stela-sql/cluster, readOnly: true}
            {{- end }}
            {{- if $sql.tlsSecretName }}
            - {name: tls, mountPath: /etc/stela-sql/tls, readOnly: true}
            {{- end }}
      volumes:
        {{- with .Values.tls.secretName }}
        # The key in this Secret has all permissions in the cluster, so the pod gets only the CA.
        - name: cluster
          secret: {secretName: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
        {{- with $sql.tlsSecretName }}
        - name: tls
          secret: {secretName: {{ quote . }}, defaultMode: 288} # 0440
        {{- end }}
{{- end }}
