{{- $name := include "hathi.name" . -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: { {{- include "hathi.labels" . -}} }
---
# Exactly the rights that hathi needs. Its log names a missing one.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: { {{- include "hathi.labels" . -}} }
rules:
# The state of the cluster.
- apiGroups: [""]
  resources: [{{ ternary "endpoints" "configmaps" .Values.useEndpoints }}]
  verbs: [create, get, list, patch, watch]
# The Pods of the members, with their labels and records.
- apiGroups: [""]
  resources: [pods]
  verbs: [list, patch, watch]
{{- if .Values.useEndpoints }}
# The control plane deletes Endpoints that have no Service.
- apiGroups: [""]
  resources: [services]
  verbs: [create]
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: { {{- include "hathi.labels" . -}} }
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
- {kind: ServiceAccount, name: {{ $name }}}
