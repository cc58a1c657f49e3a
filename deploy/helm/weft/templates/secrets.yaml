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

{{- define "weft.secretsHook" -}}
name: {{ include "weft.fullname" . }}-secrets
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
metadata: {{- include "weft.secretsHook" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "weft.secretsHook" . | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "weft.secretsHook" . | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}
---
apiVersion: batch/v1
kind: Job
metadata: {{- include "weft.secretsHook" . | nindent 2 }}
    helm.sh/hook-weight: "1"
spec:
  backoffLimit: 4
  template:
    {{- with (.Values.apply).podAnnotations }}
    metadata:
      annotations: {{- toYaml . | nindent 8 }}
    {{- end }}
    spec:
      restartPolicy: Never
      serviceAccountName: {{ $name }}
      enableServiceLinks: false
      securityContext: {{- include "weft.podSecurity" . | nindent 8 }}
      {{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- end }}
      containers:
        - name: secrets
          image: {{ include "weft.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: {{ prepend $flags "create-secrets" | toJson }}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext: {{- include "weft.containerSecurity" . | nindent 12 }}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 128Mi}
{{- end }}
