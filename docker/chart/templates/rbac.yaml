{{- $name := include "hathi.name" . -}}
{{- /* Helm would remove these before the Pods have ended, and the leader could not release its lock. */ -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: { {{- include "hathi.objectLabels" . -}} }
  annotations: {helm.sh/resource-policy: keep{{ include "hathi.pairs" (list (.Values.serviceAccount).annotations) }}}
---
# Exactly the rights that hathi needs. Its log names a missing one.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: { {{- include "hathi.objectLabels" . -}} }
  annotations: {helm.sh/resource-policy: keep}
rules:
# The state of the cluster.
- apiGroups: [""]
  resources: [{{ ternary "endpoints" "configmaps" .Values.useEndpoints }}]
  verbs: [create, list, watch]
- apiGroups: [""]
  resources: [{{ ternary "endpoints" "configmaps" .Values.useEndpoints }}]
  resourceNames: [{{ $name }}{{ if not .Values.useEndpoints }}-leader{{ end }}, {{ $name }}-config, {{ $name }}-failover, {{ $name }}-sync]
  verbs: [get, patch]
# The Pods of the members, with their labels and records.
- apiGroups: [""]
  resources: [pods]
  verbs: [list, watch]
# All Pods that the cluster may have, so that it can be scaled without a change of the Role.
- apiGroups: [""]
  resources: [pods]
  resourceNames: [{{ range $number := until 16 }}{{ if $number }}, {{ end }}{{ $name }}-{{ $number }}{{ end }}]
  verbs: [patch]
# These two are for the chart's scripts, which change credentials and settings.
- {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-state], verbs: [get, patch]}
- {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name }}], verbs: [get]}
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
  labels: { {{- include "hathi.objectLabels" . -}} }
  annotations: {helm.sh/resource-policy: keep}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
- {kind: ServiceAccount, name: {{ $name }}}
