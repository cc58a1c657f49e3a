{{- include "weft.resolveDefaults" . -}}
{{- if ((.Values.agents).cni).enabled }}
{{- if not .Values.agents.enabled }}
{{- fail "agents.cni.enabled has no effect without agents.enabled: set both or neither" }}
{{- end }}
{{- $name := include "weft.fullname" . }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}-cni
  labels: {{- include "weft.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      weft.dev/cni-of: {{ $name }}
  template:
    metadata:
      labels:
        weft.dev/cni-of: {{ $name }}
    spec:
      # The pod must not depend on the network that it configures.
      hostNetwork: true
      automountServiceAccountToken: false
      enableServiceLinks: false
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: cni
          image: {{ include "weft.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [cni, daemon, --bin-dir, /host/bin, --conf-dir, /host/conf, --netns-dir, /host/netns]
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            readOnlyRootFilesystem: true
            # To enter a pod's network namespace, and to install rules there.
            capabilities: {drop: [ALL], add: [SYS_ADMIN, NET_ADMIN]}
            seccompProfile: {type: RuntimeDefault}
            seLinuxOptions: {type: spc_t}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            - {name: bin, mountPath: /host/bin}
            - {name: conf, mountPath: /host/conf}
            - {name: netns, mountPath: /host/netns, mountPropagation: HostToContainer}
      volumes:
        - name: bin
          hostPath: {path: {{ default "/opt/cni/bin" .Values.agents.cni.binDir | quote }}, type: Directory}
        - name: conf
          hostPath: {path: {{ default "/etc/cni/net.d" .Values.agents.cni.confDir | quote }}, type: Directory}
        - name: netns
          hostPath: {path: /var/run/netns, type: DirectoryOrCreate}
{{- end }}
