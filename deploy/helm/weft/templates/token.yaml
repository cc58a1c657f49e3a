{{- if and .Values.access.enforce (not .Values.access.tokenSecret) }}
{{- $secret := include "weft.tokenSecret" . }}
{{- $kept := lookup "v1" "Secret" .Release.Namespace $secret }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  labels: {{- include "weft.labels" . | nindent 4 }}
  annotations:
    # Volumes outlive the release, and their data still refers to this token.
    helm.sh/resource-policy: keep
type: Opaque
# Rendering without cluster access generates a new token each time. Immutability stops it from replacing the one in use.
immutable: true
data:
  {{- if $kept }}
  token: {{ index $kept.data "token" }}
  {{- else }}
  token: {{ printf "weft_%s_%s" (randAlphaNum 32 | sha256sum | trunc 16) (randAlphaNum 64 | sha256sum) | b64enc }}
  {{- end }}
{{- end }}
