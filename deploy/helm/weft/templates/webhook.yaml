{{- include "weft.resolveDefaults" . -}}
{{- define "weft.namespaceRules" -}}
# Server-side apply creates and updates this one ConfigMap, which has the client CA.
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [weft-client-ca]
  verbs: [list, create, patch]
# The agent's resources must fit them.
- apiGroups: [""]
  resources: [limitranges]
  verbs: [list]
{{- end }}
{{- /* Only a user who has installed the webhook can be expected to list all pods. */}}
{{- if and (not (.Values.agents).enabled) (lookup "v1" "Service" .Release.Namespace (printf "%s-inject" (include "weft.fullname" .))) }}
{{- $server := printf "--server=%s:7400" (include "weft.host" .) }}
{{- range (lookup "v1" "Pod" "" "").items }}
{{- if and (contains $server (toJson .spec.initContainers)) (has .status.phase (list "Pending" "Running")) }}
{{- fail (printf "the pod %s/%s still has an agent, whose calls would fail without agents.enabled: first remove the label weft.dev/inject from all namespaces, and restart their pods" .metadata.namespace .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- if include "weft.webhookPort" . }}
{{- $name := include "weft.fullname" . }}
{{- $global := include "weft.webhookName" . }}
{{- $namespaces := list }}
{{- range compact (splitList "," (default "" (.Values.config.kubernetes).namespaces)) }}
{{- $namespaces = append $namespaces (trim .) }}
{{- end }}
{{- /* The nodes need the pods of the excluded namespaces in order to start. */}}
{{- $served := list (dict "key" "kubernetes.io/metadata.name" "operator" "NotIn" "values" (list "kube-system" .Release.Namespace)) }}
{{- with $namespaces }}
{{- $served = append $served (dict "key" "kubernetes.io/metadata.name" "operator" "In" "values" .) }}
{{- end }}
{{- /* The API server does not retry a webhook. It asks a ready node first, and then any node, so that neither a restart nor the
loss of a quorum keeps pods from being created. */}}
{{- $routes := list (dict "suffix" "inject" "failure" "Ignore") (dict "suffix" "inject-any" "failure" "Fail") }}
{{- range $routes }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ .suffix }}
  labels: {{- include "weft.labels" $ | nindent 4 }}
spec:
  {{- if eq .failure "Fail" }}
  publishNotReadyAddresses: true
  {{- end }}
  selector: {{- include "weft.selector" $ | nindent 4 }}
  ports:
    # During an upgrade, only the pods that serve the webhook have a port of this name.
    - {name: https, port: 443, targetPort: webhook}
{{- end }}
---
# The nodes fill in each caBundle.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: {{ $global }}
  labels: {{- include "weft.labels" . | nindent 4 }}
webhooks:
  {{- range $mode, $label := dict "permissive" "true" "strict" "strict" }}
  {{- range $routes }}
  - name: {{ $mode }}.{{ .suffix }}.weft.dev
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: {{ .failure }}
    timeoutSeconds: 10
    # Other webhooks can add containers afterwards.
    reinvocationPolicy: IfNeeded
    clientConfig:
      service: {name: {{ $name }}-{{ .suffix }}, namespace: {{ $.Release.Namespace | quote }}, path: /{{ $mode }}, port: 443}
    rules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE], scope: Namespaced}
    namespaceSelector:
      matchExpressions:
        - {key: weft.dev/inject, operator: In, values: [{{ $label | quote }}]}
        {{- toYaml $served | nindent 8 }}
    matchConditions:
      - name: needs-a-patch
        expression: >-
          !has(object.spec.initContainers) || !object.spec.initContainers.exists(it, it.name == 'weft-agent')
          {{- if eq .failure "Ignore" }}
          || object.metadata.?annotations[?'weft.dev/webhook'].orValue('') == '{{ $global }}'
          {{- end }}
      - name: is-not-excluded
        expression: "object.metadata.?annotations[?'weft.dev/inject'].orValue('') != 'false'"
  {{- end }}
  {{- end }}
---
# Strict pods refuse a replacement that has no agent. A database would take itself for the first of its cluster, and start empty.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $global }}
  labels: {{- include "weft.labels" . | nindent 4 }}
spec:
  matchConstraints:
    namespaceSelector:
      matchExpressions: {{- toYaml $served | nindent 8 }}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [namespaces], operations: [UPDATE]}
  validations:
    - expression: >-
        oldObject.metadata.?labels[?'weft.dev/inject'].orValue('') != 'strict'
        || object.metadata.?labels[?'weft.dev/inject'].orValue('') in ['strict', 'true']
      message: strict pods would refuse their replacements. First set weft.dev/inject=true, and restart all pods of the namespace
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $global }}
  labels: {{- include "weft.labels" . | nindent 4 }}
spec:
  policyName: {{ $global }}
  validationActions: [Deny]
{{- /* The empty name stands for the ClusterRole. */}}
{{- range $namespace := prepend $namespaces "" }}
{{- $kind := ternary "Role" "ClusterRole" (ne $namespace "") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata:
  name: {{ $global }}
  {{- with $namespace }}
  namespace: {{ . | quote }}
  {{- end }}
  labels: {{- include "weft.labels" $ | nindent 4 }}
rules:
  {{- if not $namespace }}
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations]
    resourceNames: [{{ $global }}]
    verbs: [get, update]
  {{- end }}
  {{- if not $namespaces }}
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [list]
  {{- end }}
  {{- if or $namespace (not $namespaces) }}
  {{- include "weft.namespaceRules" $ | nindent 2 }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: {{ $global }}
  {{- with $namespace }}
  namespace: {{ . | quote }}
  {{- end }}
  labels: {{- include "weft.labels" $ | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ $global }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ $.Release.Namespace | quote }}}
{{- end }}
{{- end }}
