{{- include "weft.resolveDefaults" . -}}
{{- /* `helm upgrade --reuse-values` does not fill in values that an earlier chart lacked. */}}
{{- $apply := default dict .Values.apply }}
{{- if and $apply.deleteTopics (not $apply.prune) }}
{{- fail "apply.deleteTopics has no effect without apply.prune: set both or neither" }}
{{- end }}
{{- $objects := deepCopy (default dict $apply.objects) }}
{{- if and $apply.prune (.Values.agents).namespaces (not (hasKey $objects "roles")) }}
{{- fail "agents.namespaces creates roles, so apply.prune would delete all others: list those in apply.objects.roles, or set it to []" }}
{{- end }}
{{- $name := printf "%s-apply" (include "weft.fullname" .) }}
{{- $workloads := list }}
{{- range (.Values.agents).namespaces }}
{{- $workloads = append $workloads (dict "name" (print "workloads-" .) "allows" (list "call") "namespaces" (list .) "granted_to" (list (print "group:system:serviceaccounts:" .))) }}
{{- $_ := set $objects "roles" (append (default list $objects.roles) (last $workloads)) }}
{{- end }}
{{- /* Only pruning deletes the role of a namespace that has left the list. As a trial role, it permits nothing. */}}
{{- $previous := list }}
{{- range list $name (print $name "-last") }}
{{- $previous = concat $previous (default list (dig "data" "values.json" "{}" (lookup "v1" "ConfigMap" $.Release.Namespace .) | fromJson).roles) }}
{{- end }}
{{- range $previous }}
{{- $namespace := trimPrefix "workloads-" .name }}
{{- $isListed := contains (printf "\"name\":%q" .name) (toJson $objects.roles) }}
{{- if and (not (or $isListed .trial $apply.prune)) (deepEqual (toJson .granted_to) (toJson (list (print "group:system:serviceaccounts:" $namespace)))) (ne .name $namespace) }}
{{- $_ := set $objects "roles" (append (default list $objects.roles) (set . "trial" true)) }}
{{- end }}
{{- end }}
{{- if or $objects $apply.files }}
{{- $waitSeconds := int (default 240 $apply.waitSeconds) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "weft.labels" . | nindent 4 }}
data:
  values.json: {{ $objects | toJson | quote }}
  workloads.json: {{ dict "roles" $workloads | toJson | quote }}
  {{- with $apply.files }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- $jobs := dict $name "post-install,post-upgrade" }}
{{- if or $workloads $previous }}
---
# A rollback leaves this record of the granted roles, so that the next upgrade ends those that it has undone.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-last
  labels: {{- include "weft.labels" . | nindent 4 }}
  annotations: {helm.sh/hook: "post-install,post-upgrade", helm.sh/hook-weight: "1"}
data:
  values.json: {{ dict "roles" $workloads | toJson | quote }}
{{- end }}
{{- /* A rollback restores only those roles. The older revision's other objects could delete data of the newer one. */}}
{{- if $workloads }}
{{- $_ := set $jobs (print $name "-undo") "post-rollback" }}
{{- end }}
{{- range $job, $hook := $jobs }}
{{- with $ }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $job }}
  labels: {{- include "weft.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $hook }}
    # The latest Job is kept, because its log has the plan or the error.
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  # A retry continues with the remaining changes.
  backoffLimit: 2
  # Helm does not delete hooks when a release is uninstalled.
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels:
        weft.dev/apply-of: {{ include "weft.fullname" . }}
      {{- with $apply.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {{- include "weft.podSecurity" . | nindent 8 }}
      {{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- end }}
      {{- include "weft.clientVolumes" (dict "root" . "extra" (list (dict "name" "apply" "configMap" (dict "name" $name)))) | nindent 6 }}
      containers:
        - name: apply
          image: {{ include "weft.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - --server={{ include "weft.host" . }}:7400
            - apply
            - --file=/apply/{{ ternary "workloads" "values" (eq $hook "post-rollback") }}.json
            - --wait={{ $waitSeconds }}s
            {{- if ne $hook "post-rollback" }}
            - --file=/apply
            {{- range $key, $flag := dict "force" "--force" "prune" "--prune" "deleteTopics" "--delete-topics" }}
            {{- if get $apply $key }}
            - {{ $flag }}
            {{- end }}
            {{- end }}
            {{- end }}
          {{- $mounts := list (dict "name" "apply" "mountPath" "/apply" "readOnly" true) }}
          {{- include "weft.clientSettings" (dict "root" . "env" $apply.extraEnv "mounts" $mounts) | trim | nindent 10 }}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext: {{- include "weft.containerSecurity" . | nindent 12 }}
          resources:
            requests: {cpu: 50m, memory: 64Mi}
            limits: {memory: 512Mi}
{{- end }}
{{- end }}
{{- end }}
