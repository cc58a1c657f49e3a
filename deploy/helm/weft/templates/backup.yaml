{{- include "weft.resolveDefaults" . -}}
{{- if .Values.backup.to }}
{{- /* `helm upgrade --reuse-values` does not fill in values that an earlier chart lacked. */}}
{{- $account := default dict .Values.backup.serviceAccount }}
{{- $accountName := default (printf "%s-backup" (include "weft.fullname" .)) $account.name }}
{{- $env := default list .Values.backup.extraEnv }}
{{- if .Values.backup.machineCredentials }}
{{- $env = prepend $env (dict "name" "AWS_EC2_METADATA_DISABLED" "value" "false") }}
{{- end }}
{{- if not $account.name }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $accountName }}
  labels: {{- include "weft.labels" . | nindent 4 }}
  {{- with $account.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
---
{{- else if $account.annotations }}
{{- fail "backup.serviceAccount.name selects an existing account, which the chart cannot annotate: remove name or annotations" }}
{{- end }}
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
      activeDeadlineSeconds: {{ int (default 21600 .Values.backup.deadlineSeconds) }}
      template:
        metadata:
          labels:
            weft.dev/backup-of: {{ include "weft.fullname" . }}
        spec:
          restartPolicy: Never
          serviceAccountName: {{ $accountName }}
          # Workload identity mounts a token of its own.
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext: {{- include "weft.podSecurity" . | nindent 12 }}
          {{- with .Values.imagePullSecrets }}
          imagePullSecrets: {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- with include "weft.clientVolumes" (dict "root" . "extra" .Values.backup.extraVolumes) }}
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
              {{- with include "weft.clientSettings" (dict "root" . "env" $env "mounts" .Values.backup.extraVolumeMounts) | trim }}
              {{- . | nindent 14 }}
              {{- end }}
              securityContext: {{- include "weft.containerSecurity" . | nindent 16 }}
              resources:
                requests: {cpu: 100m, memory: 256Mi}
                limits: {memory: {{ default "512Mi" .Values.backup.memoryLimit | quote }}}
{{- end }}
