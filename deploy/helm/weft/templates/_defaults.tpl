{{/* Fills in the values that default to null. Each template calls this first, and only the first call has an effect.

A new release is secured. An existing one keeps what its nodes have. Without cluster access both look alike, so
`.Values.derived.assumed` lists what the hook must verify. */}}
{{- define "weft.resolveDefaults" -}}
{{- if not .Values.derived -}}
{{- $values := .Values -}}
{{- /* Copies, because Helm may store the originals, and `--reuse-values` would take the results for choices. */ -}}
{{- range $key := list "access" "tls" "agents" }}{{ $_ := set $values $key (deepCopy (default dict (get $values $key))) }}{{ end -}}
{{- $_ := set $values "derived" (dict "assumed" dict) -}}
{{- $name := include "weft.fullname" . -}}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}
{{- /* While the volumes are grown, the pods have no StatefulSet. */ -}}
{{- $running := or (dig "spec" "template" dict $set) (lookup "v1" "Pod" .Release.Namespace (print $name "-0")) -}}

{{- if and $values.tls.secretName (eq (toString $values.tls.enabled) "false") -}}
{{- fail "tls.secretName has no effect with tls.enabled=false: remove one of them" -}}
{{- else if $values.tls.secretName -}}
{{- $_ := set $values.tls "enabled" true -}}
{{- end -}}
{{- include "weft.keepOrEnable" (list $values $running "access" "enforce" "WEFT_TOKEN_FILE") -}}
{{- include "weft.keepOrEnable" (list $values $running "tls" "enabled" "WEFT_TLS_CA") -}}
{{- if and $values.access.enforce $values.tls.enabled -}}
{{- include "weft.keepOrEnable" (list $values $running "agents" "enabled" "WEFT_ACCESS__SERVICE_ACCOUNTS") -}}
{{- end -}}

{{- if and $values.tls.enabled (not $values.tls.secretName) -}}
{{- $_ := set $values.derived "generatesCertificate" true -}}
{{- $_ := set $values.tls "secretName" (print $name "-server-tls") -}}
{{- end -}}

{{- /* A release that is confined to some namespaces needs no cluster-wide permission unless it asks for the webhook. */ -}}
{{- if and $values.agents.enabled (not (kindIs "bool" $values.agents.webhook)) -}}
{{- $isWanted := and (empty ($values.config.kubernetes).namespaces) (empty (include "weft.otherWebhook" .)) -}}
{{- $_ := set $values.agents "webhook" $isWanted -}}
{{- $_ := set $values.derived "assumesOnlyWebhook" (and $isWanted (hasKey $values.derived.assumed "agents.enabled")) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Unless it is set, enables a value for a new release, and for an existing one whose nodes have the environment variable. */}}
{{- define "weft.keepOrEnable" -}}
{{- $values := index . 0 }}{{ $running := index . 1 }}{{ $section := index . 2 }}{{ $key := index . 3 }}{{ $variable := index . 4 -}}
{{- $table := get $values $section -}}
{{- if kindIs "bool" (get $table $key) -}}
{{- else if $running -}}
{{- $_ := set $table $key (contains (quote $variable) (toJson $running.spec.containers)) -}}
{{- else -}}
{{- $_ := set $table $key true -}}
{{- $_ := set $values.derived.assumed (printf "%s.%s" $section $key) $variable -}}
{{- end -}}
{{- end -}}

{{/* The webhook of another release, unless this release has one too. Both would claim the same namespaces. */}}
{{- define "weft.otherWebhook" -}}
{{- $names := list -}}
{{- range (lookup "admissionregistration.k8s.io/v1" "MutatingWebhookConfiguration" "" "").items -}}
{{- if contains ".inject.weft.dev" (toJson .webhooks) }}{{ $names = append $names .metadata.name }}{{ end -}}
{{- end -}}
{{- if and $names (not (has (include "weft.webhookName" .) $names)) }}{{ first $names }}{{ end -}}
{{- end -}}
