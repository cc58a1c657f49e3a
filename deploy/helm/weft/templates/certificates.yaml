{{- if and .Values.certificates.certManager.enabled .Values.certificates.caSecret }}
{{- fail "certificates: set caSecret or enable certManager, not both" }}
{{- end }}
{{- $secret := include "weft.caSecret" . }}
{{- if .Values.certificates.certManager.enabled }}
{{- $issuer := .Values.certificates.certManager.issuerRef }}
{{- if not $issuer }}
{{- $issuer = dict "name" $secret "kind" "Issuer" }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $secret }}
  labels: {{- include "weft.labels" . | nindent 4 }}
spec:
  selfSigned: {}
---
{{- end }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $secret }}
  labels: {{- include "weft.labels" . | nindent 4 }}
spec:
  isCA: true
  commonName: weft CA {{ include "weft.fullname" . }}
  secretName: {{ $secret }}
  duration: 87600h
  renewBefore: 8760h
  privateKey:
    algorithm: Ed25519
    encoding: PKCS8
    # With a new key, old and new pods would reject each other.
    rotationPolicy: Never
  issuerRef: {{- toYaml $issuer | nindent 4 }}
{{- else if not .Values.certificates.caSecret }}
{{- $kept := lookup "v1" "Secret" .Release.Namespace $secret }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  labels: {{- include "weft.labels" . | nindent 4 }}
  annotations:
    # Volumes outlive the release, and their nodes need the same CA again.
    helm.sh/resource-policy: keep
type: kubernetes.io/tls
# Rendering without cluster access generates a new CA each time. Immutability stops it from replacing the one in use.
immutable: true
data:
  {{- if $kept }}
  tls.crt: {{ index $kept.data "tls.crt" }}
  tls.key: {{ index $kept.data "tls.key" }}
  {{- else }}
  {{- $ca := genCAWithKey (printf "weft CA %s" (include "weft.fullname" .)) 7300 (genPrivateKey "ed25519") }}
  tls.crt: {{ $ca.Cert | b64enc }}
  tls.key: {{ $ca.Key | b64enc }}
  {{- end }}
{{- end }}
