{{- include "weft.resolveDefaults" . -}}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "weft.fullname" . }}-test
  labels:
    app.kubernetes.io/managed-by: {{ .Release.Service }}
    weft.dev/test-of: {{ include "weft.fullname" . }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext: {{- include "weft.podSecurity" . | nindent 4 }}
  {{- with .Values.imagePullSecrets }}
  imagePullSecrets: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with include "weft.clientVolumes" (dict "root" .) }}
  {{- . | nindent 2 }}
  {{- end }}
  containers:
    - name: status
      image: {{ include "weft.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      args: [--server, "{{ include "weft.host" . }}:7400", cluster, status, --wait, 60s]
      {{- with include "weft.clientSettings" (dict "root" .) | trim }}
      {{- . | nindent 6 }}
      {{- end }}
      securityContext: {{- include "weft.containerSecurity" . | nindent 8 }}
