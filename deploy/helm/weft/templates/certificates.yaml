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
{{- end }}
