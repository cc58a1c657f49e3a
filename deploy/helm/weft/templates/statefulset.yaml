{{- include "weft.resolveDefaults" . -}}
{{- $name := include "weft.fullname" . }}
{{- $own := ternary "https://localhost" "127.0.0.1" (not (empty .Values.tls.secretName)) }}
{{- $isIPv6 := eq (default "IPv4" .Values.ipFamily) "IPv6" }}
{{- $any := ternary "[::]" "0.0.0.0" $isIPv6 }}
{{- $kafkaPort := include "weft.kafkaPort" . }}
{{- $kafkaExternalPort := include "weft.kafkaExternalPort" . }}
{{- /* `helm upgrade --reuse-values` omits new values. */}}
{{- $safeStopSeconds := ternary .Values.safeStopSeconds 600 (hasKey .Values "safeStopSeconds") | int }}
{{- include "weft.checkKafka" . }}
{{- $webhookNames := "" }}
{{- if include "weft.webhookPort" . }}
{{- $webhookNames = printf ", --dns, %s-inject.%s.svc, --dns, %s-inject-any.%s.svc" $name .Release.Namespace $name .Release.Namespace }}
{{- end }}
# Without cluster access, this number follows `replicas`. In the pod template, it would restart every pod when you scale.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-bootstrap
  labels: {{- include "weft.labels" . | nindent 4 }}
data:
  founders: {{ include "weft.founders" . | quote }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "weft.labels" . | nindent 4 }}
  annotations:
    weft.dev/founders: {{ include "weft.founders" . | quote }}
spec:
  replicas: {{ int .Values.replicas }}
  {{- with .Values.minReadySeconds }}
  minReadySeconds: {{ int . }}
  {{- end }}
  serviceName: {{ include "weft.nodes" . }}
  # Bootstrapping needs all nodes at once, and after a power failure a majority must restart together.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      partition: {{ int .Values.updatePartition }}
  # Keep volumes after deletion and scale-down: they may hold the last replica of a shard.
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels: {{- include "weft.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "weft.selector" . | nindent 8 }}
        {{- if .Values.agents.enabled }}
        weft.dev/serves-agents: "true"
        {{- end }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ $name }}
      # The environment variables of a Service named `weft` would be read as node configuration.
      enableServiceLinks: false
      securityContext: {{- include "weft.podSecurity" . | nindent 8 }}
      # A restarting node exits within seconds, once that is safe. A node that is scaled away must first move its data.
      terminationGracePeriodSeconds: {{ add (max (int .Values.drainSeconds) $safeStopSeconds) (int .Values.stopSeconds) 20 }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "weft.selector" . | nindent 14 }}
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "weft.selector" . | nindent 14 }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      initContainers:
        # Only this container mounts the CA key; the running node never sees it.
        - name: certificate
          image: {{ include "weft.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [ca, issue, $(POD_NAME), --dir, /ca, --out, /certificate, --replace, --days, {{ .Values.certificates.nodeDays | int | quote }}{{ $webhookNames }}]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          securityContext: {{- include "weft.containerSecurity" . | nindent 12 }}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 128Mi}
          volumeMounts:
            - {name: ca, mountPath: /ca, readOnly: true}
            - {name: certificate, mountPath: /certificate}
      containers:
        - name: weft
          image: {{ include "weft.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [start]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: PRE_STOP_WAIT, value: "{{ $safeStopSeconds }}s"}
            - {name: WEFT_NODE__NAME, value: $(POD_NAME)}
            - {name: WEFT_NODE__DIR, value: /var/lib/weft}
            {{- if .Values.zone }}
            - {name: WEFT_NODE__ZONE, value: {{ .Values.zone | quote }}}
            {{- else }}
            - name: WEFT_NODE__ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            {{- end }}
            {{- if $isIPv6 }}
            - {name: WEFT_NODE__LISTEN, value: "[::]:7400"}
            - {name: WEFT_NODE__PEER_LISTEN, value: "[::]:7401"}
            {{- end }}
            # Probes and Prometheus connect from outside the pod. The NetworkPolicy restricts access.
            - {name: WEFT_NODE__ADMIN_LISTEN, value: "{{ $any }}:7403"}
            # A pod's address changes when it is replaced, but its name does not.
            - {name: WEFT_NODE__ADVERTISE, value: "$(POD_NAME).{{ include "weft.nodes" . }}.{{ .Release.Namespace }}.svc:7400"}
            - {name: WEFT_NODE__SEEDS, value: "{{ include "weft.nodes" . }}.{{ .Release.Namespace }}.svc:7401"}
            - {name: WEFT_NODE__STOP_TIMEOUT, value: "{{ int .Values.stopSeconds }}s"}
            - name: WEFT_RAFT__BOOTSTRAP_EXPECT
              valueFrom: {configMapKeyRef: {name: {{ $name }}-bootstrap, key: founders}}
            - {name: WEFT_TLS__CA, value: /etc/weft/ca.pem}
            - {name: WEFT_TLS__CERT, value: /certificate/$(POD_NAME).pem}
            - {name: WEFT_TLS__KEY, value: /certificate/$(POD_NAME).key}
            {{- if .Values.thrift.enabled }}
            {{- if hasKey (default dict .Values.config.thrift) "listen" }}
            {{- fail "thrift.enabled and config.thrift.listen conflict: remove config.thrift.listen and set thrift.port" }}
            {{- end }}
            - {name: WEFT_THRIFT__LISTEN, value: "{{ $any }}:{{ int .Values.thrift.port }}"}
            {{- end }}
            {{- with include "weft.publicPort" . }}
            - {name: WEFT_API__PUBLIC_LISTEN, value: "{{ $any }}:{{ . }}"}
            {{- end }}
            {{- if $kafkaPort }}
            - {name: WEFT_KAFKA__LISTEN, value: "{{ $any }}:{{ $kafkaPort }}"}
            {{- end }}
            {{- if $kafkaExternalPort }}
            - {name: WEFT_KAFKA__LOAD_BALANCER_LISTEN, value: "{{ $any }}:{{ $kafkaExternalPort }}"}
            - {name: WEFT_KAFKA__LOAD_BALANCER, value: {{ .Values.kafka.external.address | quote }}}
            {{- end }}
            {{- if .Values.tls.secretName }}
            # CLI commands in the pod use the same CA and certificate as the ports.
            - {name: WEFT_SERVER, value: "https://localhost:7400"}
            {{- include "weft.clientVariables" . | nindent 12 }}
            {{- end }}
            {{- if .Values.access.enforce }}
            - {name: WEFT_ACCESS__MODE, value: enforce}
            - {name: WEFT_ACCESS__ADMIN_TOKEN_FILE, value: /token/token}
            # For CLI commands in the pod, including the pre-stop hook that drains the node.
            - {name: WEFT_TOKEN_FILE, value: /token/token}
            {{- end }}
            {{- if not (or (and .Values.tls.secretName .Values.access.enforce) (hasKey (default dict .Values.config.api) "insecure")) }}
            {{- if not .Values.networkPolicy.enabled }}
            {{- fail "networkPolicy.enabled is false and TLS or access control is off, so the cluster would be unprotected. Set tls.enabled and access.enforce to true, or set config.api.insecure=true on a trusted network" }}
            {{- end }}
            # Without both TLS and access control, the cluster relies on the NetworkPolicy.
            - {name: WEFT_API__INSECURE, value: "true"}
            {{- end }}
            {{- range $key, $value := include "weft.config" . | fromJson }}
            - name: WEFT_{{ upper $key | replace "." "__" }}
              value: {{ if kindIs "float64" $value }}{{ if eq (floor $value) $value }}{{ $value | int64 | quote }}{{ else }}{{ $value | quote }}{{ end }}{{ else }}{{ $value | toString | quote }}{{ end }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: clients, containerPort: 7400}
            - {name: links, containerPort: 7401, protocol: UDP}
            {{- if .Values.thrift.enabled }}
            - {name: thrift, containerPort: {{ int .Values.thrift.port }}}
            {{- end }}
            {{- with $kafkaPort }}
            - {name: kafka, containerPort: {{ . }}}
            {{- end }}
            {{- with $kafkaExternalPort }}
            - {name: kafka-external, containerPort: {{ . }}}
            {{- end }}
            {{- with include "weft.publicPort" . }}
            - {name: public, containerPort: {{ . }}}
            {{- end }}
            {{- with include "weft.webhookPort" . }}
            - {name: webhook, containerPort: {{ . }}}
            {{- end }}
            - {name: admin, containerPort: 7403}
          # The node reads its disk before it opens the port. Probes never need TLS. Without their own grace period, a hung node
          # would be killed only after the time allowed for draining.
          startupProbe:
            httpGet: {path: /livez, port: admin}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: {{ int .Values.startSeconds }}
            terminationGracePeriodSeconds: {{ add (int .Values.stopSeconds) 20 }}
          livenessProbe:
            httpGet: {path: /livez, port: admin}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: {{ add (int .Values.stopSeconds) 20 }}
          readinessProbe:
            httpGet: {path: /readyz, port: admin}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          lifecycle:
            # Gives load balancers time to remove the pod. If the StatefulSet was scaled below this pod, the hook also drains and
            # removes the node. Otherwise it waits for the check of `weft cluster safe-to-stop`, for at most PRE_STOP_WAIT. SIGTERM
            # then starts the graceful shutdown.
            preStop:
              exec:
                command: [weft, --server, "{{ include "weft.host" . }}:7400,{{ $own }}:7400", pre-stop]
          securityContext: {{- include "weft.containerSecurity" . | nindent 12 }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/weft}
            - {name: ca-certificate, mountPath: /etc/weft, readOnly: true}
            - {name: certificate, mountPath: /certificate, readOnly: true}
            {{- if .Values.tls.secretName }}
            - {name: ports, mountPath: /ports, readOnly: true}
            {{- end }}
            {{- if .Values.access.enforce }}
            - {name: token, mountPath: /token, readOnly: true}
            {{- end }}
            {{- if include "weft.kafkaExternalSecret" . }}
            - {name: kafka-external, mountPath: /kafka-external, readOnly: true}
            {{- end }}
            {{- if include "weft.publicSecret" . }}
            - {name: public, mountPath: /public, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- if .Values.tls.secretName }}
        - {{- include "weft.portsVolume" . | nindent 10 }}
        {{- end }}
        {{- if .Values.access.enforce }}
        - {{- include "weft.tokenVolume" . | nindent 10 }}
        {{- end }}
        {{- with include "weft.kafkaExternalSecret" . }}
        - name: kafka-external
          secret:
            secretName: {{ . }}
            defaultMode: 0440
            items:
              - {key: tls.crt, path: tls.crt}
              - {key: tls.key, path: tls.key}
        {{- end }}
        {{- with include "weft.publicSecret" . }}
        - name: public
          secret: {secretName: {{ . | quote }}, defaultMode: 0440}
        {{- end }}
        - name: ca
          secret:
            secretName: {{ include "weft.caSecret" . }}
            defaultMode: 0440
            items:
              - {key: tls.crt, path: ca.pem}
              - {key: tls.key, path: ca.key}
        - name: ca-certificate
          secret:
            secretName: {{ include "weft.caSecret" . }}
            defaultMode: 0440
            items:
              - {key: tls.crt, path: ca.pem}
        - name: certificate
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
