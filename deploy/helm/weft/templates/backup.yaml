{{- if .Values.backup.to }}
apiVersion: batch/v1
kind: CronJob
metadata:
  # CronJob names are limited to 52 characters.
  name: {{ include "weft.fullname" . | trunc 45 | trimSuffix "-" }}-backup
  labels: {{- include "weft.labels" . | nindent 4 }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 3
  jobTemplate:
    spec:
      # A retry resumes the interrupted backup.
      backoffLimit: 3
      template:
        metadata:
          labels:
            weft.dev/backup-of: {{ include "weft.fullname" . }}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext: {{- include "weft.podSecurity" . | nindent 12 }}
          {{- with .Values.imagePullSecrets }}
          imagePullSecrets: {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- with include "weft.clientVolumes" . }}
          {{- . | nindent 10 }}
          {{- end }}
          containers:
            - name: backup
              image: {{ include "weft.image" . }}
              imagePullPolicy: {{ .Values.image.pullPolicy }}
              args: [--server, "{{ include "weft.host" . }}:7400", backup, create, --to, {{ .Values.backup.to | quote }}]
              {{- with .Values.backup.secretName }}
              envFrom:
                - secretRef: {name: {{ . }}}
              {{- end }}
              {{- with include "weft.clientMeans" . }}
              {{- . | nindent 14 }}
              {{- end }}
              securityContext: {{- include "weft.containerSecurity" . | nindent 16 }}
              resources:
                requests: {cpu: 100m, memory: 256Mi}
                limits: {memory: 512Mi}
{{- end }}
