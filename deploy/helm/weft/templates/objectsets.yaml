{{- include "weft.resolveDefaults" . -}}
{{- if (.Values.objectSets).enabled }}
{{- $name := printf "%s-controller" (include "weft.fullname" .) }}
{{- $global := printf "%s-%s" .Release.Namespace $name }}
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: objectsets.weft.dev
  labels: {{- include "weft.labels" . | nindent 4 }}
  annotations:
    # Deleting the definition would delete every team's sets.
    helm.sh/resource-policy: keep
spec:
  group: weft.dev
  scope: Namespaced
  names: {kind: ObjectSet, listKind: ObjectSetList, plural: objectsets, singular: objectset}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Status, type: string, jsonPath: ".status.conditions[0].reason"}
        - {name: Message, type: string, jsonPath: ".status.conditions[0].message"}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          description: The topics, schemas, groups, service policies and roles of the Weft namespace with this namespace's name.
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              # If the API server dropped a misspelled list, the controller would prune its objects.
              x-kubernetes-preserve-unknown-fields: true
              properties:
                deleteTopics:
                  description: Delete a topic and its events when it is removed from this set, or when the set is deleted.
                  type: boolean
                {{- range list "topics" "schemas" "groups" "services" "roles" }}
                {{ . }}:
                  description: Entries with the keys of `weft apply`.
                  type: array
                  items: {type: object, x-kubernetes-preserve-unknown-fields: true}
                {{- end }}
            status:
              type: object
              properties:
                observedGeneration: {type: integer, format: int64}
                appliedGeneration:
                  description: The last generation that was applied in full.
                  type: integer
                  format: int64
                conditions:
                  type: array
                  items: {type: object, x-kubernetes-preserve-unknown-fields: true}
                warnings: {type: array, items: {type: string}}
                objects:
                  description: The objects that this set owns.
                  type: array
                  items:
                    type: object
                    properties:
                      kind: {type: string}
                      name: {type: string}
                      settings: {type: array, items: {type: string}}
{{- /* Kubernetes adds these rules to its roles for users. None of them can write a status. */}}
{{- range $role, $verbs := dict "view" "get, list, watch" "edit" "create, update, patch, delete, deletecollection" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $.Release.Namespace }}-{{ include "weft.fullname" $ }}-objectsets-{{ $role }}
  labels:
    {{- include "weft.labels" $ | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-{{ $role }}: "true"
rules:
  - apiGroups: [weft.dev]
    resources: [objectsets]
    verbs: [{{ $verbs }}]
{{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- include "weft.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $global }}
  labels: {{- include "weft.labels" . | nindent 4 }}
rules:
  - apiGroups: [weft.dev]
    resources: [objectsets]
    verbs: [list, watch, patch]
  - apiGroups: [weft.dev]
    resources: [objectsets/status]
    verbs: [update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $global }}
  labels: {{- include "weft.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $global }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "weft.labels" . | nindent 4 }}
spec:
  # Two controllers could each give one object to another set.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      weft.dev/controller-of: {{ include "weft.fullname" . }}
  template:
    metadata:
      labels:
        weft.dev/controller-of: {{ include "weft.fullname" . }}
        # The NetworkPolicy admits pods with this label.
        weft.dev/apply-of: {{ include "weft.fullname" . }}
    spec:
      serviceAccountName: {{ $name }}
      enableServiceLinks: false
      securityContext: {{- include "weft.podSecurity" . | nindent 8 }}
      {{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- end }}
      {{- include "weft.clientVolumes" (dict "root" .) | nindent 6 }}
      containers:
        - name: controller
          image: {{ include "weft.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - --server={{ include "weft.host" . }}:7400
            - controller
            {{- with (.Values.config.kubernetes).namespaces }}
            - {{ printf "--only-namespaces=%s" . | quote }}
            {{- end }}
          {{- include "weft.clientSettings" (dict "root" .) | trim | nindent 10 }}
          securityContext: {{- include "weft.containerSecurity" . | nindent 12 }}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
            limits: {memory: 512Mi}
{{- end }}
