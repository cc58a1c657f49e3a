{{- include "weft.resolveDefaults" . -}}
{{- with .Values.metrics.serviceMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "weft.fullname" $ }}
  labels:
    {{- include "weft.labels" $ | nindent 4 }}
    {{- with .labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  # The client Service has no admin port, so each node is scraped once.
  selector:
    matchLabels: {{- include "weft.selector" $ | nindent 6 }}
  endpoints:
    - port: admin
      path: /metrics
      interval: {{ .interval }}
      # The operator's target label `service` would replace Weft's own. `honorLabels` is no alternative, because the rules select
      # by the target's `namespace`. Weft's namespace is in `exported_namespace`.
      relabelings:
        - {action: labeldrop, regex: service}
      {{- with $.Values.tls.secretName }}
      scheme: https
      tlsConfig:
        serverName: {{ include "weft.fullname" $ }}.{{ $.Release.Namespace }}.svc
        ca: {secret: {name: {{ . }}, key: ca.crt}}
        cert: {secret: {name: {{ . }}, key: tls.crt}}
        keySecret: {name: {{ . }}, key: tls.key}
      {{- end }}
{{- end }}
{{- end }}
{{- with .Values.metrics.prometheusRule }}
{{- if .enabled }}
{{- $of := printf "namespace=%q, pod=~\"%s-[0-9]+\"" $.Release.Namespace (include "weft.fullname" $) }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "weft.fullname" $ }}
  labels:
    {{- include "weft.labels" $ | nindent 4 }}
    {{- with .labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- $rules := $.Files.Get "files/rules.yaml" | replace "job=\"weft\"" $of | replace "$labels.instance" "$labels.pod" }}
  {{- $rules | replace "name: weft\n" (printf "name: %s\n" (include "weft.fullname" $)) | nindent 2 }}
{{- end }}
{{- end }}
{{- with .Values.metrics.dashboards }}
{{- if .enabled }}
---
# Grafana's sidecar discovers dashboards by label.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "weft.fullname" $ }}-dashboards
  labels:
    {{- include "weft.labels" $ | nindent 4 }}
    {{- with .labels }}{{ toYaml . | nindent 4 }}{{ end }}
data:
  {{- ($.Files.Glob "files/dashboards/*.json").AsConfig | nindent 2 }}
{{- end }}
{{- end }}
