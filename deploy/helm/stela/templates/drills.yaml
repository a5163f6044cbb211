{{- if (.Values.drills).enabled }}
{{- $name := printf "%s-drills" .Release.Name }}
{{- $selector := include "stela.roleSelector" (list . "drills") | fromYaml }}
{{- $pods := list }}
{{- range $role := list "nameserver" "tablet" }}
{{- range $ordinal := until (int (get $.Values $role).replicas) }}
{{- $pods = append $pods (printf "%s-%s-%d" $.Release.Name $role $ordinal) }}
{{- end }}
{{- end }}
# An idle pod in which an operator runs scripts/operate.sh. A drill must reach every server at its own address, which
# is possible only inside Kubernetes.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels:
    {{- include "stela.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{ toJson $selector }}
  template:
    metadata:
      labels: {{ toJson $selector }}
    spec:
      {{- include "stela.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}
      terminationGracePeriodSeconds: 1
      nodeSelector: {{ toJson .Values.jobs.nodeSelector }}
      tolerations: {{ toJson .Values.jobs.tolerations }}
      containers:
        - name: drills
          {{- include "stela.container" . | nindent 10 }}
          command: [sleep, infinity]
          workingDir: /tmp
          resources: {{ toJson .Values.jobs.resources }}
          env:
            {{- include "stela.connectionEnv" . | nindent 12 }}
            {{- include "stela.releaseEnv" . | nindent 12 }}
          volumeMounts:
            - {name: executables, mountPath: /stela, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- include "stela.mounts" . | nindent 12 }}
            {{- include "stela.apiMount" . | nindent 12 }}
      volumes:
        - name: executables
          configMap: {name: {{ .Release.Name }}-scripts, defaultMode: 365} # 0555
        - name: tmp
          emptyDir: {}
        {{- include "stela.volumes" (dict "root" . "isDrainHook" false) | nindent 8 }}
        {{- include "stela.apiVolume" . | nindent 8 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels:
    {{- include "stela.labels" . | nindent 4 }}
automountServiceAccountToken: false
---
# scripts/hook.sh deletes the servers' pods, and sends signals within them.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels:
    {{- include "stela.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [pods], resourceNames: {{ toJson $pods }}, verbs: [get, delete]}
  - {apiGroups: [""], resources: [pods/exec], resourceNames: {{ toJson $pods }}, verbs: [get, create]}
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [{{ .Release.Name }}-nameserver, {{ .Release.Name }}-tablet]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels:
    {{- include "stela.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
{{- end }}
