apiVersion: v2
name: weft
description: Weft, a service mesh and an event bus in one binary
type: application
version: 0.6.0
appVersion: 0.6.0
# Before 1.35, Kubernetes does not expose a pod's zone by default; see `zone` in values.yaml.
kubeVersion: ">=1.30.0-0"
