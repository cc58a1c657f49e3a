{{- include "weft.resolveDefaults" . -}}
{{- /* A hook generates the Secrets, so that every rendering is the same. Volumes outlive the release and still need them, so an
uninstall keeps them. */}}
{{- $generated := dict }}
{{- if not (or .Values.certificates.caSecret .Values.certificates.certManager.enabled) }}
{{- $_ := set $generated "ca-secret" (include "weft.caSecret" .) }}
{{- end }}
{{- if and .Values.access.enforce (not .Values.access.tokenSecret) }}
{{- $_ := set $generated "token-secret" (include "weft.tokenSecret" .) }}
{{- end }}
{{- $flags := list }}
{{- range $flag, $secret := $generated }}
{{- $kept := lookup "v1" "Secret" $.Release.Namespace $secret }}
{{- if not $kept }}
{{- $flags = append $flags (printf "--%s=%s" $flag $secret) }}
{{- else if eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $kept) $.Release.Name }}
---
# An earlier chart rendered this Secret. A rollback to that chart fails unless it is still part of the release.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  labels: {{- include "weft.labels" $ | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
type: {{ $kept.type }}
immutable: true
data: {{- toYaml $kept.data | nindent 2 }}
{{- end }}
{{- end }}

{{- if .Values.derived.generatesCertificate }}
{{- $flags = concat $flags (include "weft.certificateFlags" . | fromJsonArray) }}
{{- end }}
{{- range $value, $variable := .Values.derived.assumed }}
{{- $flags = append $flags (printf "--assumed=%s=%s" $value $variable) }}
{{- end }}
{{- if .Values.derived.assumed }}
{{- $flags = append $flags (printf "--stateful-set=%s" (include "weft.fullname" .)) }}
{{- end }}
{{- if .Values.derived.assumesOnlyWebhook }}
{{- $flags = append $flags (printf "--only-webhook=%s" (include "weft.webhookName" .)) }}
{{- end }}

{{- define "weft.hookMetadata" -}}
labels: {{- include "weft.labels" . | nindent 2 }}
annotations:
  helm.sh/hook: pre-install,pre-upgrade
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}
{{- if $flags }}
{{- $name := printf "%s-secrets" (include "weft.fullname" .) }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  {{- include "weft.hookMetadata" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  {{- include "weft.hookMetadata" . | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  {{- if .Values.derived.generatesCertificate }}
  {{- include "weft.certificateRules" . | nindent 2 }}
  {{- end }}
  {{- if .Values.derived.assumed }}
  - apiGroups: [apps]
    resources: [statefulsets, controllerrevisions]
    verbs: [get]
  - apiGroups: [""]
    resources: [pods]
    resourceNames: [{{ include "weft.fullname" . }}-0]
    verbs: [get]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  {{- include "weft.hookMetadata" . | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}
{{- if .Values.derived.assumesOnlyWebhook }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Namespace }}-{{ $name }}
  {{- include "weft.hookMetadata" . | nindent 2 }}
rules:
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ .Release.Namespace }}-{{ $name }}
  {{- include "weft.hookMetadata" . | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ .Release.Namespace }}-{{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  {{- include "weft.hookMetadata" . | nindent 2 }}
    helm.sh/hook-weight: "1"
spec: {{- include "weft.secretsJob" (dict "root" . "account" $name "flags" $flags) | nindent 2 }}
{{- end }}
