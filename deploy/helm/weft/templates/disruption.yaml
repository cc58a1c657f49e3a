{{- if and (gt (int .Values.maxUnavailable) 1) (ge (mul 2 (int .Values.maxUnavailable)) (int .Values.replicas)) }}
{{- fail "maxUnavailable would allow evicting half of the nodes, but a majority must stay up: lower it" }}
{{- end }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "weft.fullname" . }}
  labels: {{- include "weft.labels" . | nindent 4 }}
spec:
  maxUnavailable: {{ int .Values.maxUnavailable }}
  unhealthyPodEvictionPolicy: {{ default "AlwaysAllow" .Values.unhealthyPodEvictionPolicy }}
  selector:
    matchLabels: {{- include "weft.selector" . | nindent 6 }}
