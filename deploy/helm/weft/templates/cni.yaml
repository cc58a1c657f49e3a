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
          args: [cni, daemon, --netns-dir, /host/netns]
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
            - {name: netns, mountPath: /host/netns, mountPropagation: HostToContainer}
      volumes:
        - name: netns
          hostPath: {path: /var/run/netns, type: DirectoryOrCreate}
{{- end }}
