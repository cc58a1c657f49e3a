{{/* The flags with which `weft create-secrets` issues the certificate of the ports, as JSON. */}}
{{- define "weft.certificateFlags" -}}
{{- $name := include "weft.fullname" . -}}
{{- $hosts := list "localhost" $name -}}
{{- range $host := list $name (printf "*.%s" (include "weft.nodes" .)) -}}
{{- range $suffix := list "" ".svc" ".svc.cluster.local" }}{{ $hosts = append $hosts (printf "%s.%s%s" $host $.Release.Namespace $suffix) }}{{ end -}}
{{- end -}}
{{- with ((.Values.kafka).external).address }}{{ $hosts = append $hosts (regexReplaceAll ":[0-9]+$" . "" | trimAll "[]") }}{{ end -}}
{{- list (printf "--server-ca-secret=%s-server-ca" $name) (print "--server-secret=" .Values.tls.secretName) (print "--hosts=" (join "," $hosts)) | toJson -}}
{{- end -}}

{{/* The permissions for that. */}}
{{- define "weft.certificateRules" -}}
- apiGroups: [""]
  resources: [secrets]
  resourceNames: [{{ include "weft.fullname" . }}-server-ca]
  verbs: [get]
- apiGroups: [""]
  resources: [secrets]
  resourceNames: [{{ .Values.tls.secretName }}]
  verbs: [create, patch]
{{- end -}}

{{/* The spec of a Job that runs `weft create-secrets` with `flags`, as the ServiceAccount `account`. */}}
{{- define "weft.secretsJob" -}}
{{- $root := .root -}}
backoffLimit: 4
template:
  {{- with ($root.Values.apply).podAnnotations }}
  metadata:
    annotations: {{- toYaml . | nindent 6 }}
  {{- end }}
  spec:
    restartPolicy: Never
    serviceAccountName: {{ .account }}
    enableServiceLinks: false
    securityContext: {{- include "weft.podSecurity" $root | nindent 6 }}
    {{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" }}
    {{- with get $root.Values $key }}
    {{ $key }}: {{- toYaml . | nindent 6 }}
    {{- end }}
    {{- end }}
    containers:
      - name: secrets
        image: {{ include "weft.image" $root }}
        imagePullPolicy: {{ $root.Values.image.pullPolicy }}
        args: {{ prepend .flags "create-secrets" | toJson }}
        terminationMessagePolicy: FallbackToLogsOnError
        securityContext: {{- include "weft.containerSecurity" $root | nindent 10 }}
        resources:
          requests: {cpu: 10m, memory: 32Mi}
          limits: {memory: 128Mi}
{{- end -}}
