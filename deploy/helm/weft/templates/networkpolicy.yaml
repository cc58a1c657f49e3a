{{- include "weft.resolveDefaults" . -}}
{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "weft.fullname" . }}
  labels: {{- include "weft.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "weft.selector" . | nindent 6 }}
  # Egress is not restricted, because service instances can be anywhere.
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: 7401, protocol: UDP}
        - {port: 7401, protocol: TCP}
      from:
        - podSelector:
            matchLabels: {{- include "weft.selector" . | nindent 14 }}
    - ports:
        - {port: clients, protocol: TCP}
        {{- if .Values.thrift.enabled }}
        - {port: thrift, protocol: TCP}
        {{- end }}
        {{- if include "weft.kafkaPort" . }}
        - {port: kafka, protocol: TCP}
        {{- end }}
      # Draining nodes, `helm test`, backups and the apply Job are clients too. A rule without peers would admit everyone.
      from:
        - podSelector:
            matchLabels: {{- include "weft.selector" . | nindent 14 }}
        - podSelector:
            matchLabels:
              weft.dev/test-of: {{ include "weft.fullname" . }}
        - podSelector:
            matchLabels:
              weft.dev/backup-of: {{ include "weft.fullname" . }}
        - podSelector:
            matchLabels:
              weft.dev/apply-of: {{ include "weft.fullname" . }}
        {{- with .Values.networkPolicy.clients }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    {{- if include "weft.kafkaExternalPort" . }}
    # Load balancers rewrite source addresses, so this rule admits all peers.
    - ports:
        - {port: kafka-external, protocol: TCP}
    {{- end }}
    {{- if include "weft.webhookPort" . }}
    # A managed API server is not a pod, so this rule admits all peers.
    - ports:
        - {port: webhook, protocol: TCP}
    {{- end }}
    {{- if (.Values.public).enabled }}
    - ports:
        - {port: public, protocol: TCP}
    {{- end }}
    {{- with .Values.networkPolicy.operators }}
    - ports:
        - {port: admin, protocol: TCP}
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
{{- if .Values.agents.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "weft.fullname" . }}-agents
  labels: {{- include "weft.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "weft.selector" . | nindent 6 }}
      {{- if hasKey .Values.derived.assumed "agents.enabled" }}
      # A tool that ignores hooks may apply this to an open cluster, whose pods must not admit all namespaces.
      weft.dev/serves-agents: "true"
      {{- end }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: clients, protocol: TCP}
      from:
        - namespaceSelector: {}
          podSelector:
            matchLabels:
              weft.dev/agent: "true"
{{- end }}
{{- end }}
