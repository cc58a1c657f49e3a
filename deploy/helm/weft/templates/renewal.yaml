{{- include "weft.resolveDefaults" . -}}
{{- if .Values.derived.generatesCertificate }}
{{- /* CronJob names are limited to 52 characters. */}}
{{- $name := printf "%s-renew" (include "weft.fullname" . | trunc 46 | trimSuffix "-") }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- include "weft.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{- include "weft.labels" . | nindent 4 }}
rules: {{- include "weft.certificateRules" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "weft.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}
---
# The certificate is valid for a year, so it outlasts many failed runs. Nodes load the new one without a restart.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  labels: {{- include "weft.labels" . | nindent 4 }}
spec:
  schedule: "@monthly"
  concurrencyPolicy: Replace
  successfulJobsHistoryLimit: 1
  jobTemplate:
    {{- $flags := include "weft.certificateFlags" . | fromJsonArray }}
    spec: {{- include "weft.secretsJob" (dict "root" . "account" $name "flags" $flags) | nindent 6 }}
{{- end }}
