{{- range $role := list "nameserver" "tablet" }}
{{- $values := get $.Values $role }}
{{- $name := printf "%s-%s" $.Release.Name $role }}
{{- $port := include "stela.port" $role }}
{{- $selector := include "stela.roleSelector" (list $ $role) | fromYaml }}
{{- $placement := $.Values.placement }}
{{- $isTablet := eq $role "tablet" }}
{{- $adminSecret := and (not $isTablet) $.Values.auth.adminSecretName }}
{{- /* After `helm upgrade --reuse-values`, the values that the previous chart lacked are missing. */}}
{{- $replicationSecret := ($.Values.replication).secretName }}
{{- $drainTimeout := $.Values.drainTimeoutSeconds | default 21600 | int }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "stela.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $role }}
  {{- if eq $role "nameserver" }}
  annotations:
    # The size of the Raft group, which checks.yaml protects. `kubectl scale` does not change it.
    stela/nameservers: {{ quote $values.replicas }}
  {{- end }}
spec:
  serviceName: {{ $name }}
  replicas: {{ $values.replicas }}
  # After a cold start, no server can become ready alone.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ toJson $selector }}
  template:
    metadata:
      labels: {{ merge (deepCopy $selector) $values.podLabels | toJson }}
      annotations: {{ merge (dict "kubectl.kubernetes.io/default-container" "stela") $values.podAnnotations | toJson }}
    spec:
      {{- include "stela.pod" $ | nindent 6 }}
      serviceAccountName: {{ $.Release.Name }}
      terminationGracePeriodSeconds: {{ $isTablet | ternary $drainTimeout 60 }}
      priorityClassName: {{ quote $values.priorityClassName }}
      nodeSelector: {{ toJson $values.nodeSelector }}
      tolerations: {{ toJson $values.tolerations }}
      affinity:
        podAntiAffinity:
          {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $selector) }}
          {{- if eq $placement.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{ toJson $term }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - {weight: 100, podAffinityTerm: {{ toJson $term }}}
          {{- end }}
      {{- with $placement.zoneLabel }}
      topologySpreadConstraints:
        - topologyKey: {{ quote . }}
          maxSkew: 1
          whenUnsatisfiable: {{ eq $placement.zoneSpread "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels: {{ toJson $selector }}
      {{- end }}
      initContainers:
        - name: prepare
          {{- include "stela.container" $ | nindent 10 }}
          command: [bash, /etc/stela/scripts/prepare.sh, {{ $role }}]
          resources: {{ toJson $values.resources }}
          env:
            - {name: STELA_NAMESERVERS, value: {{ include "stela.nameservers" $ | quote }}}
            {{- include "stela.releaseEnv" $ | nindent 12 }}
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: ZONE_LABEL, value: {{ quote $placement.zoneLabel }}}
            {{- include "stela.bootstrappedEnv" $ | nindent 12 }}
          volumeMounts:
            - {name: scripts, mountPath: /etc/stela/scripts, readOnly: true}
            - {name: run, mountPath: /run/stela}
            {{- include "stela.apiMount" $ | nindent 12 }}
      containers:
        - name: stela
          {{- include "stela.container" $ | nindent 10 }}
          command: [bash, /etc/stela/scripts/serve.sh, {{ $role }}]
          {{- with $values.flags }}
          args:
            {{- range $flag, $value := . }}
            {{- /* toJson keeps large numbers out of exponent notation. */}}
            - {{ printf "--%s=%s" $flag (kindIs "string" $value | ternary $value (toJson $value)) | quote }}
            {{- end }}
          {{- end }}
          resources: {{ toJson $values.resources }}
          ports:
            - {name: stela, containerPort: {{ $port }}}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: STELA_ENDPOINT, value: "$(POD_NAME).{{ $name }}.{{ include "stela.domain" $ }}:{{ $port }}"}
            - {name: STELA_HOST_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            {{- include "stela.connectionEnv" $ | nindent 12 }}
            {{- include "stela.bootstrappedEnv" $ | nindent 12 }}
            {{- if eq $role "nameserver" }}
            {{- include "stela.releaseEnv" $ | nindent 12 }}
            {{- /* An older image ignores these variables, but would reject the flags. */}}
            - {name: STELA_DEFAULT_MIN_INSYNC, value: majority}
            - {name: STELA_PRELOAD_TABLES, value: "true"}
            {{- end }}
            {{- if $adminSecret }}
            - {name: STELA_ADMIN_USER, value: {{ quote $.Values.auth.adminUser }}}
            - {name: STELA_ADMIN_PASSWORD_FILE, value: /etc/stela/admin/password}
            {{- if $.Values.tls.secretName }}
            - {name: STELA_BOOTSTRAP_TLS, value: "true"}
            {{- end }}
            {{- end }}
            {{- if $replicationSecret }}
            - {name: STELA_REPLICATION_SECRETS, value: /etc/stela/replication/secrets}
            {{- end }}
            {{- range $values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          {{- with $.Values.backup.credentialsSecretName }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          startupProbe:
            httpGet: {path: /livez, port: stela}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: {{ div $values.startupTimeoutSeconds 2 }}
            terminationGracePeriodSeconds: 60
          livenessProbe:
            httpGet: {path: /livez, port: stela}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 60
          readinessProbe:
            {{- if $isTablet }}
            httpGet: {path: /readyz, port: stela}
            timeoutSeconds: 2
            {{- else }}
            exec: {command: [bash, /run/stela/ready.sh]}
            timeoutSeconds: 10
            {{- end }}
            # /readyz shows that the leaders reach this pod. Clients and the other servers may use other DNS caches, and
            # must also know its address before the next pod hands over to it.
            initialDelaySeconds: {{ $.Values.dnsCacheSeconds }}
            periodSeconds: 2
            failureThreshold: 3
          lifecycle:
            preStop:
              {{- if $isTablet }}
              exec: {command: [bash, /run/stela/stop.sh]}
              {{- else }}
              exec: {command: [bash, /run/stela/stop-nameserver.sh]}
              {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/stela}
            - {name: run, mountPath: /run/stela, readOnly: {{ $isTablet }}}
            {{- include "stela.mounts" $ | nindent 12 }}
            {{- if $.Values.backup.claimName }}
            - {name: backups, mountPath: /backups}
            {{- end }}
            {{- if $adminSecret }}
            - {name: admin, mountPath: /etc/stela/admin, readOnly: true}
            {{- end }}
            {{- if $replicationSecret }}
            - {name: replication, mountPath: /etc/stela/replication, readOnly: true}
            {{- end }}
            {{- range $values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
        {{- if $isTablet }}
        # A separate container keeps the token for the Kubernetes API away from the server.
        - name: drain
          {{- include "stela.container" $ | nindent 10 }}
          command: [bash, /run/stela/leave.sh]
          resources: {{ toJson $.Values.jobs.resources }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            {{- include "stela.connectionEnv" $ | nindent 12 }}
            {{- include "stela.releaseEnv" $ | nindent 12 }}
          lifecycle:
            preStop:
              exec: {command: [touch, /run/stela/deleted]}
          volumeMounts:
            - {name: run, mountPath: /run/stela}
            {{- include "stela.mounts" $ | nindent 12 }}
            {{- include "stela.apiMount" $ | nindent 12 }}
        {{- end }}
      volumes:
        - name: run
          emptyDir: {}
        {{- include "stela.volumes" (dict "root" $ "isDrainHook" false) | nindent 8 }}
        {{- include "stela.apiVolume" $ | nindent 8 }}
        {{- with $.Values.backup.claimName }}
        - name: backups
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
        {{- with $adminSecret }}
        - name: admin
          secret: {secretName: {{ quote . }}, defaultMode: 288}
        {{- end }}
        {{- with $replicationSecret }}
        - name: replication
          secret: {secretName: {{ quote . }}, defaultMode: 288}
        {{- end }}
        {{- range $values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote $values.storage.size }}}
{{- end }}
