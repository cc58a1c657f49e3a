{{- include "weft.resolveDefaults" . -}}
{{- /* `helm upgrade --reuse-values` does not fill in values that an earlier chart lacked. */}}
{{- $mirror := default dict .Values.mirror }}
{{- if $mirror.args }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "weft.fullname" . }}-mirror
  labels: {{- include "weft.labels" . | nindent 4 }}
spec:
  # A new process fences the previous one, so two would take turns.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      weft.dev/mirror-of: {{ include "weft.fullname" . }}
  template:
    metadata:
      labels:
        weft.dev/mirror-of: {{ include "weft.fullname" . }}
        # The NetworkPolicy admits pods with this label.
        weft.dev/backup-of: {{ include "weft.fullname" . }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {{- include "weft.podSecurity" . | nindent 8 }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with include "weft.clientVolumes" (dict "root" . "extra" $mirror.extraVolumes) }}
      {{- . | nindent 6 }}
      {{- end }}
      containers:
        - name: mirror
          image: {{ include "weft.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - --server={{ include "weft.host" . }}:7400
            - mirror
            - run
            {{- toYaml $mirror.args | nindent 12 }}
          {{- with $mirror.envFrom }}
          envFrom: {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- with include "weft.clientSettings" (dict "root" . "mounts" $mirror.extraVolumeMounts) | trim }}
          {{- . | nindent 10 }}
          {{- end }}
          securityContext: {{- include "weft.containerSecurity" . | nindent 12 }}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: {{ default "512Mi" $mirror.memoryLimit | quote }}}
{{- end }}
