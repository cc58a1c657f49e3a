{{- define "weft.fullname" -}}
{{- $name := default .Chart.Name .Values.nameOverride -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride | trunc 50 | trimSuffix "-" -}}
{{- else if contains $name .Release.Name -}}
{{- .Release.Name | trunc 50 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name $name | trunc 50 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}

{{/* Name of the headless Service, used for peer discovery and as the pods' DNS domain. */}}
{{- define "weft.nodes" -}}
{{ include "weft.fullname" . }}-nodes
{{- end -}}

{{- define "weft.selector" -}}
app.kubernetes.io/name: {{ default .Chart.Name .Values.nameOverride }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/* A version as a label value or image tag. Neither can contain the "+" of build metadata, which Flux appends to a chart's version. */}}
{{- define "weft.versionLabel" -}}
{{ . | replace "+" "_" | trunc 63 | trimAll "-_." }}
{{- end -}}

{{- define "weft.labels" -}}
{{ include "weft.selector" . }}
app.kubernetes.io/version: {{ include "weft.versionLabel" .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ include "weft.versionLabel" (printf "%s-%s" .Chart.Name .Chart.Version) | quote }}
{{- end -}}

{{- define "weft.image" -}}
{{ .Values.image.repository }}:{{ default (include "weft.versionLabel" .Chart.AppVersion) .Values.image.tag }}
{{- end -}}

{{- define "weft.caSecret" -}}
{{ default (printf "%s-ca" (include "weft.fullname" .)) .Values.certificates.caSecret }}
{{- end -}}

{{/* Address of the client Service, for CLI commands in pods. With TLS it uses a name that the certificate lists. */}}
{{- define "weft.host" -}}
{{ if .Values.tls.secretName }}https://{{ include "weft.fullname" . }}.{{ .Release.Namespace }}.svc{{ else }}{{ include "weft.fullname" . }}{{ end }}
{{- end -}}

{{/* TLS environment variables for CLI commands in pods. */}}
{{- define "weft.clientVariables" -}}
- {name: WEFT_TLS_CA, value: /ports/ca.crt}
- {name: WEFT_TLS_CERT, value: /ports/tls.crt}
- {name: WEFT_TLS_KEY, value: /ports/tls.key}
{{- end -}}

{{- define "weft.portsVolume" -}}
name: ports
secret:
  secretName: {{ .Values.tls.secretName }}
  defaultMode: 0440
{{- end -}}

{{- define "weft.tokenSecret" -}}
{{ default (printf "%s-admin" (include "weft.fullname" .)) .Values.access.tokenSecret }}
{{- end -}}

{{- define "weft.tokenVolume" -}}
name: token
secret:
  secretName: {{ include "weft.tokenSecret" . }}
  defaultMode: 0440
  items:
    - {key: token, path: token}
{{- end -}}

{{/* The volumes of a client pod: those for TLS and access control, and the list `extra`. `root` is the chart's context. */}}
{{- define "weft.clientVolumes" -}}
{{- $values := .root.Values -}}
{{- if or $values.tls.secretName $values.access.enforce .extra -}}
volumes:
  {{- if $values.tls.secretName }}
  - {{- include "weft.portsVolume" .root | nindent 4 }}
  {{- end }}
  {{- if $values.access.enforce }}
  - {{- include "weft.tokenVolume" .root | nindent 4 }}
  {{- end }}
  {{- with .extra }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end -}}
{{- end -}}

{{/* The environment variables and mounts for those volumes, and the lists `env` and `mounts`. */}}
{{- define "weft.clientSettings" -}}
{{- $values := .root.Values -}}
{{- $isSecured := or $values.tls.secretName $values.access.enforce -}}
{{- if or $isSecured .env }}
env:
  {{- if $values.tls.secretName }}
  {{- include "weft.clientVariables" .root | nindent 2 }}
  {{- end }}
  {{- if $values.access.enforce }}
  - {name: WEFT_TOKEN_FILE, value: /token/token}
  {{- end }}
  {{- with .env }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}
{{- if or $isSecured .mounts }}
volumeMounts:
  {{- if $values.tls.secretName }}
  - {name: ports, mountPath: /ports, readOnly: true}
  {{- end }}
  {{- if $values.access.enforce }}
  - {name: token, mountPath: /token, readOnly: true}
  {{- end }}
  {{- with .mounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end -}}
{{- end -}}

{{/* The number of nodes that bootstrap the cluster. An upgrade keeps the first value. */}}
{{- define "weft.founders" -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "weft.fullname" .) -}}
{{- $kept := dig "metadata" "annotations" "weft.dev/founders" "" $running -}}
{{- if and .Release.IsInstall (gt (int .Values.founders) (int .Values.replicas)) -}}
{{- fail "founders exceeds replicas, so the cluster would never bootstrap: lower founders (it has no effect after bootstrap)" -}}
{{- end -}}
{{- if .Values.founders -}}{{ int .Values.founders }}
{{- else -}}{{ default (int .Values.replicas) $kept }}
{{- end -}}
{{- end -}}

{{/* Rejects `config` keys that the chart's ports, volumes and probes rely on. */}}
{{- define "weft.checkKey" -}}
{{- $instead := dict "node.zone" "zone" "node.stop_timeout" "stopSeconds" "raft.bootstrap_expect" "founders" "tls.ca" "certificates" "tls.cert" "certificates" "tls.key" "certificates" -}}
{{- if .Values.access.enforce -}}
{{- $instead = merge $instead (dict "access.mode" "access.enforce" "access.admin_token_file" "access") -}}
{{- end -}}
{{- if ((.Values.kafka).external).address -}}
{{- $instead = merge $instead (dict "kafka.load_balancer_tls.cert" "kafka.external.tls.secretName" "kafka.load_balancer_tls.key" "kafka.external.tls.secretName") -}}
{{- end -}}
{{- if (.Values.agents).enabled -}}
{{- $instead = merge $instead (dict "access.service_accounts" "agents.enabled") -}}
{{- end -}}
{{- if (.Values.public).enabled -}}
{{- $instead = merge $instead (dict "api.public_listen" "public.port" "api.public_tls.cert" "public.tls" "api.public_tls.key" "public.tls") -}}
{{- end -}}
{{- if hasPrefix "kubernetes.webhook." .key }}{{ $_ := set $instead .key "agents" }}{{ end -}}
{{- if hasKey $instead .key -}}
{{- fail (printf "config.%s is set by the chart: remove it and use the value %s" .key (get $instead .key)) -}}
{{- else if has .key (list "node.name" "node.dir" "node.listen" "node.peer_listen" "node.admin_listen" "node.advertise" "node.seeds") -}}
{{- fail (printf "config.%s is set by the chart, whose names, ports and volumes rely on it: remove it" .key) -}}
{{- end -}}
{{- end -}}

{{/* The node configuration that `config` can override, by dotted key, as JSON. Each key occurs once, because server-side apply
rejects an environment variable that is listed twice. */}}
{{- define "weft.config" -}}
{{- $config := dict -}}
{{- range $section, $keys := .Values.config -}}
{{- range $key, $value := $keys -}}
{{- if kindIs "map" $value -}}
{{- range $inner, $value := $value }}{{ $_ := set $config (printf "%s.%s.%s" $section $key $inner) $value }}{{ end -}}
{{- else -}}
{{- $_ := set $config (printf "%s.%s" $section $key) $value -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- range $key := keys $config }}{{ include "weft.checkKey" (dict "key" $key "Values" $.Values) }}{{ end -}}

{{- /* Empty the volume on scale-down, so that a later pod with the same name can reuse it. */ -}}
{{- $defaults := dict "node.erase_when_removed" true -}}
{{- if .Values.tls.secretName -}}
{{- range $listener := compact (list "api" "admin" "thrift" (ternary "kafka" "" (not (empty (include "weft.kafkaPort" .))))) -}}
{{- $_ := set $defaults (printf "%s.tls.cert" $listener) "/ports/tls.crt" -}}
{{- $_ := set $defaults (printf "%s.tls.key" $listener) "/ports/tls.key" -}}
{{- $_ := set $defaults (printf "%s.tls.plain" $listener) $.Values.tls.plain -}}
{{- end -}}
{{- end -}}
{{- range $key, $value := $defaults }}{{ if not (hasKey $config $key) }}{{ $_ := set $config $key $value }}{{ end }}{{ end -}}

{{- if (.Values.agents).enabled -}}
{{- if not (and .Values.tls.secretName .Values.access.enforce) -}}
{{- fail "agents.enabled admits pods from all namespaces, but TLS or access control is off: set tls.enabled and access.enforce to true" -}}
{{- end -}}
{{- $_ := set $config "access.service_accounts" true -}}
{{- $_ := set $config "kubernetes.services" true -}}
{{- if include "weft.webhookPort" . -}}
{{- range $key, $value := include "weft.webhookConfig" . | fromJson }}{{ $_ := set $config (print "kubernetes.webhook." $key) $value }}{{ end -}}
{{- end -}}
{{- else if (.Values.agents).namespaces -}}
{{- fail "agents.namespaces has no effect without agents.enabled: set both or neither" -}}
{{- end -}}
{{- if include "weft.publicSecret" . -}}
{{- $_ := set $config "api.public_tls.cert" "/public/tls.crt" -}}
{{- $_ := set $config "api.public_tls.key" "/public/tls.key" -}}
{{- end -}}

{{- /* The external port has its own TLS settings, so that it never inherits `plain`. */ -}}
{{- if include "weft.kafkaExternalPort" . -}}
{{- if and (get $config "kafka.load_balancer_tls.plain") (not (get $config "api.insecure")) -}}
{{- fail "config.kafka.load_balancer_tls.plain would accept tokens in plaintext from outside Kubernetes: remove it, or set config.api.insecure=true on a trusted network" -}}
{{- end -}}
{{- range $key := list "cert" "key" "client_ca" "client_optional" -}}
{{- $shared := printf "kafka.tls.%s" $key -}}
{{- $own := printf "kafka.load_balancer_tls.%s" $key -}}
{{- if and (hasKey $config $shared) (not (hasKey $config $own)) }}{{ $_ := set $config $own (get $config $shared) }}{{ end -}}
{{- end -}}
{{- if include "weft.kafkaExternalSecret" . -}}
{{- $_ := set $config "kafka.load_balancer_tls.cert" "/kafka-external/tls.crt" -}}
{{- $_ := set $config "kafka.load_balancer_tls.key" "/kafka-external/tls.key" -}}
{{- end -}}
{{- end -}}
{{- toJson $config -}}
{{- end -}}

{{/* The webhook's port, or nothing if it is disabled. Private GKE clusters let the API server reach only this port and 443. */}}
{{- define "weft.webhookPort" -}}
{{- if and .Values.agents.enabled .Values.agents.webhook }}10250{{ end -}}
{{- end -}}

{{- define "weft.webhookName" -}}
{{ .Release.Namespace }}-{{ include "weft.fullname" . }}-inject
{{- end -}}

{{/* The addresses at which a new agent looks for the nodes. Without a majority, the Service has no endpoints, so the first
three pods follow it. A list that followed `replicas` would restart the nodes when you scale. */}}
{{- define "weft.agentServers" -}}
{{ include "weft.host" . }}:7400
{{- range until 3 }},https://{{ include "weft.fullname" $ }}-{{ . }}.{{ include "weft.nodes" $ }}.{{ $.Release.Namespace }}.svc:7400{{ end }}
{{- end -}}

{{/* The keys of the configuration table `kubernetes.webhook`, as JSON. */}}
{{- define "weft.webhookConfig" -}}
{{- $agents := .Values.agents -}}
{{- $any := ternary "[::]" "0.0.0.0" (eq (default "IPv4" .Values.ipFamily) "IPv6") -}}
{{- $keys := dict "listen" (printf "%s:%s" $any (include "weft.webhookPort" .)) "name" (include "weft.webhookName" .) -}}
{{- $_ := set $keys "cni" (not (empty ($agents.cni).enabled)) -}}
{{- $_ := set $keys "agent_image" (default (include "weft.image" .) $agents.image) -}}
{{- $_ := set $keys "agent_server" (include "weft.agentServers" .) -}}
{{- $_ := set $keys "agent_ca" "/ports/ca.crt" -}}
{{- $secrets := list -}}
{{- range default .Values.imagePullSecrets $agents.imagePullSecrets }}{{ $secrets = append $secrets .name }}{{ end -}}
{{- if $secrets }}{{ $_ := set $keys "agent_pull_secrets" (join "," $secrets) }}{{ end -}}
{{- /* After `--reuse-values` from an earlier chart, the value is absent, and the nodes use the same defaults. */ -}}
{{- with $resources := $agents.resources -}}
{{- range $kind := list "request" "limit" -}}
{{- range $resource := list "cpu" "memory" -}}
{{- $quantity := get (default dict (get $resources (print $kind "s"))) $resource -}}
{{- $_ := set $keys (printf "agent_%s_%s" $resource $kind) (default "" $quantity) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- toJson $keys -}}
{{- end -}}

{{/* The port of the public listener, or nothing if it is disabled. */}}
{{- define "weft.publicPort" -}}
{{- if (.Values.public).enabled }}{{ int (default 8443 .Values.public.port) }}{{ end -}}
{{- end -}}

{{/* The Secret with that port's certificate, or nothing if there is none. */}}
{{- define "weft.publicSecret" -}}
{{- if (.Values.public).enabled }}{{ default "" (.Values.public.tls).secretName }}{{ end -}}
{{- end -}}

{{/* The Kafka port, or nothing if the listener is disabled. With `--reuse-values`, `kafka` and its keys may be absent. */}}
{{- define "weft.kafkaPort" -}}
{{- if (.Values.kafka).enabled }}{{ int (default 9092 .Values.kafka.port) }}{{ end -}}
{{- end -}}

{{/* The Kafka port for clients outside Kubernetes, or nothing if there is none. */}}
{{- define "weft.kafkaExternalPort" -}}
{{- if ((.Values.kafka).external).address }}{{ int (default 9094 .Values.kafka.external.port) }}{{ end -}}
{{- end -}}

{{/* The Secret with that port's own certificate, or nothing if there is none. */}}
{{- define "weft.kafkaExternalSecret" -}}
{{- if include "weft.kafkaExternalPort" . }}{{ default "" (.Values.kafka.external.tls).secretName }}{{ end -}}
{{- end -}}

{{/* Rejects Kafka values that conflict, or that would expose an unprotected cluster. */}}
{{- define "weft.checkKafka" -}}
{{- $port := include "weft.kafkaPort" . -}}
{{- $externalPort := include "weft.kafkaExternalPort" . -}}
{{- $config := default dict .Values.config.kafka -}}
{{- $thriftPort := ternary (toString (int .Values.thrift.port)) "none" .Values.thrift.enabled -}}
{{- if and $port (or (hasKey $config "listen") (hasKey $config "load_balancer_listen")) -}}
{{- fail "kafka.enabled conflicts with config.kafka.listen and config.kafka.load_balancer_listen: remove them and set kafka.port or kafka.external" -}}
{{- else if or (and $port (eq $port $externalPort)) (has $thriftPort (list $port $externalPort)) -}}
{{- fail "kafka.port, kafka.external.port and thrift.port must differ: change one of them" -}}
{{- end -}}
{{- if $externalPort -}}
{{- if not $port -}}
{{- fail "kafka.external.address is set, but the Kafka listener is disabled: set kafka.enabled=true" -}}
{{- else if hasKey $config "load_balancer" -}}
{{- fail "kafka.external.address and config.kafka.load_balancer conflict: remove config.kafka.load_balancer" -}}
{{- else if not (or (and (or .Values.tls.secretName (include "weft.kafkaExternalSecret" .)) .Values.access.enforce) (.Values.config.api).insecure) -}}
{{- fail "kafka.external.address opens the cluster to clients outside Kubernetes, but TLS or access control is off. Set access.enforce and either tls.enabled or kafka.external.tls.secretName, or set config.api.insecure=true on a trusted network" -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* The type of a Service and the fields that depend on it. `name` is the path of `values`. */}}
{{- define "weft.serviceExposure" -}}
{{- $type := .type -}}
{{- range $key, $types := dict "loadBalancerClass" "LoadBalancer" "sourceRanges" "LoadBalancer" "externalTrafficPolicy" "LoadBalancer or NodePort" "nodePort" "LoadBalancer or NodePort" -}}
{{- if and (get $.values $key) (not (contains $type $types)) -}}
{{- fail (printf "%s.%s does not apply to the type %s: remove it, or use %s" $.name $key $type $types) -}}
{{- end -}}
{{- end -}}
type: {{ $type }}
{{- with .values.loadBalancerClass }}
loadBalancerClass: {{ . | quote }}
{{- end }}
{{- with .values.sourceRanges }}
loadBalancerSourceRanges: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .values.externalTrafficPolicy }}
externalTrafficPolicy: {{ . }}
{{- end }}
{{- end -}}

{{/* A security context without its null keys. `fallback` applies if the value is absent, as after `--reuse-values` from an
earlier chart. */}}
{{- define "weft.securityContext" -}}
{{- $context := dict -}}
{{- range $key, $value := default .fallback .values -}}
{{- if not (kindIs "invalid" $value) }}{{ $_ := set $context $key $value }}{{ end -}}
{{- end -}}
{{- toYaml $context -}}
{{- end -}}

{{- define "weft.containerSecurity" -}}
{{- $default := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) -}}
{{- include "weft.securityContext" (dict "values" .Values.containerSecurityContext "fallback" $default) -}}
{{- end -}}

{{- define "weft.podSecurity" -}}
{{- $default := dict "runAsNonRoot" true "runAsUser" 65532 "runAsGroup" 65532 "fsGroup" 65532 "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") -}}
{{- include "weft.securityContext" (dict "values" .Values.podSecurityContext "fallback" $default) -}}
{{- end -}}
