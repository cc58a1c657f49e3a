{{- include "weft.resolveDefaults" . -}}
# Headless Service for peer discovery and the pods' DNS names.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "weft.nodes" . }}
  labels: {{- include "weft.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Nodes must reach each other before they can become ready.
  publishNotReadyAddresses: true
  selector: {{- include "weft.selector" . | nindent 4 }}
  ports:
    - {name: clients, port: 7400, targetPort: clients}
    - {name: links, port: 7401, protocol: UDP, targetPort: links}
    {{- if .Values.thrift.enabled }}
    - {name: thrift, port: {{ int .Values.thrift.port }}, targetPort: thrift}
    {{- end }}
    {{- with include "weft.kafkaPort" . }}
    - {name: kafka, port: {{ . }}, targetPort: kafka}
    {{- end }}
    - {name: admin, port: 7403, targetPort: admin}
---
# Client Service: routes to any ready node.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "weft.fullname" . }}
  labels: {{- include "weft.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- include "weft.serviceExposure" (dict "name" "service" "type" .Values.service.type "values" .Values.service) | nindent 2 }}
  selector: {{- include "weft.selector" . | nindent 4 }}
  ports:
    - {name: clients, port: 7400, targetPort: clients, appProtocol: {{ ternary "https" "kubernetes.io/h2c" (not (empty .Values.tls.secretName)) }}}
    {{- if .Values.thrift.enabled }}
    - {name: thrift, port: {{ int .Values.thrift.port }}, targetPort: thrift}
    {{- end }}
    {{- with include "weft.kafkaPort" . }}
    - {name: kafka, port: {{ . }}, targetPort: kafka}
    {{- end }}
{{- if include "weft.kafkaExternalPort" . }}
{{- $external := .Values.kafka.external }}
{{- $type := default "LoadBalancer" $external.type }}
{{- $advertisedPort := splitList ":" $external.address | last | int }}
{{- if gt $advertisedPort 65535 }}
{{- fail "the port in kafka.external.address is above 65535: correct it" }}
{{- end }}
{{- $nodePort := int $external.nodePort }}
{{- if and (eq $type "NodePort") (not $nodePort) }}
{{- if or (lt $advertisedPort 30000) (gt $advertisedPort 32767) }}
{{- fail "the port in kafka.external.address is not a usual node port: use 30000 to 32767, or set kafka.external.nodePort to the port that the address leads to" }}
{{- end }}
{{- $nodePort = $advertisedPort }}
{{- end }}
---
# Service for Kafka clients outside Kubernetes: any ready node serves all partitions.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "weft.fullname" . }}-kafka
  labels: {{- include "weft.labels" . | nindent 4 }}
  {{- with $external.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- include "weft.serviceExposure" (dict "name" "kafka.external" "type" $type "values" $external) | nindent 2 }}
  selector: {{- include "weft.selector" . | nindent 4 }}
  ports:
    - name: kafka
      port: {{ ternary (include "weft.kafkaExternalPort" .) $advertisedPort (eq $type "ClusterIP") }}
      targetPort: kafka-external
      {{- with $nodePort }}
      nodePort: {{ . }}
      {{- end }}
{{- end }}
{{- if (.Values.public).enabled }}
{{- $thriftPort := ternary (toString (int .Values.thrift.port)) "" .Values.thrift.enabled }}
{{- if has (include "weft.publicPort" .) (list $thriftPort (include "weft.kafkaPort" .) (include "weft.kafkaExternalPort" .)) }}
{{- fail "public.port is also a Kafka or Thrift port: change one of them" }}
{{- end }}
---
# Service for browsers: it leads only to public routes.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "weft.fullname" . }}-public
  labels: {{- include "weft.labels" . | nindent 4 }}
  {{- with .Values.public.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- include "weft.serviceExposure" (dict "name" "public" "type" (default "LoadBalancer" .Values.public.type) "values" .Values.public) | nindent 2 }}
  selector: {{- include "weft.selector" . | nindent 4 }}
  ports:
    {{- if include "weft.publicSecret" . }}
    - {name: https, port: 443, targetPort: public}
    {{- else }}
    - {name: http, port: 80, targetPort: public}
    {{- end }}
{{- end }}
