{{- include "weft.resolveDefaults" . -}}
{{- define "weft.policyRules" -}}
# Nodes apply NetworkPolicies to the calls of agents. In a Role, the last rule covers only the Role's own namespace.
- apiGroups: [networking.k8s.io]
  resources: [networkpolicies]
  verbs: [list, watch]
- apiGroups: [""]
  resources: [pods]
  verbs: [list, watch]
- apiGroups: [""]
  resources: [namespaces]
  verbs: {{ ternary "[list, watch]" "[get]" (empty (.Values.config.kubernetes).namespaces) }}
{{- end }}
{{- $name := include "weft.fullname" . }}
{{- $asked := default dict .Values.config.kubernetes }}
{{- $appliesPolicies := and (.Values.agents).enabled (ne (toString $asked.network_policies) "false") }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- include "weft.labels" . | nindent 4 }}
---
# A terminating pod reads its StatefulSet to tell a restart from a scale-down.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{- include "weft.labels" . | nindent 4 }}
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [{{ $name }}]
    verbs: [get]
  {{- /* A node's own pod shows whether a policy blocks Weft's ports, also if this namespace is not listed. */}}
  {{- if and $appliesPolicies $asked.namespaces }}
  {{- include "weft.policyRules" . | nindent 2 }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "weft.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}
{{- if or $asked.services (.Values.agents).enabled }}
{{- /* One ClusterRole for all namespaces, or one Role in each listed namespace. */}}
{{- $namespaces := splitList "," (default "" $asked.namespaces) }}
{{- range $namespace := $namespaces }}
{{- $where := trim $namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ ternary "Role" "ClusterRole" (ne $where "") }}
metadata:
  name: {{ $.Release.Namespace }}-{{ $name }}-services
  {{- with $where }}
  namespace: {{ . | quote }}
  {{- end }}
  labels: {{- include "weft.labels" $ | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [services]
    verbs: [list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  {{- /* Both keys are absent by default, also after an upgrade with --reuse-values. */}}
  {{- if $appliesPolicies }}
  {{- include "weft.policyRules" $ | nindent 2 }}
  {{- else if or ($.Values.agents).enabled (ne (toString $asked.pod_labels) "false") }}
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, watch]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ ternary "RoleBinding" "ClusterRoleBinding" (ne $where "") }}
metadata:
  name: {{ $.Release.Namespace }}-{{ $name }}-services
  {{- with $where }}
  namespace: {{ . | quote }}
  {{- end }}
  labels: {{- include "weft.labels" $ | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ ternary "Role" "ClusterRole" (ne $where "") }}
  name: {{ $.Release.Namespace }}-{{ $name }}-services
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ $.Release.Namespace | quote }}}
{{- end }}
{{- end }}
