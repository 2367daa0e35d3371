{{- $name := include "hathi.name" . -}}
# Writes: the Pod that owns the leader lock.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: { {{- include "hathi.objectLabels" . -}} }
  {{- with (.Values.service).annotations }}
  annotations: {{ include "hathi.merge" (list .) }}
  {{- end }}
spec:
  {{- with omit (include "hathi.merge" (list .Values.service) | fromJson) "annotations" }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
  {{- if not .Values.useEndpoints }}
  selector: { {{- include "hathi.labels" . }}, role: primary}
  # A new leader need not wait for its next readiness probe.
  publishNotReadyAddresses: true
  {{- end }}
  ports:
  - {name: postgresql, port: 5432, targetPort: 5432}
---
# Reads: the standbys that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-replicas
  labels: { {{- include "hathi.objectLabels" . -}} }
  {{- with (.Values.replicaService).annotations }}
  annotations: {{ include "hathi.merge" (list .) }}
  {{- end }}
spec:
  {{- with omit (include "hathi.merge" (list .Values.replicaService) | fromJson) "annotations" }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
  selector: { {{- include "hathi.labels" . }}, role: replica}
  ports:
  - {name: postgresql, port: 5432, targetPort: 5432}
---
# Names for the Pods: {{ $name }}-0.{{ $name }}-pods.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-pods
  # Without the labels of the cluster, which its Endpoints would get, too.
  {{- with .Values.commonLabels }}
  labels: {{ include "hathi.merge" (list .) }}
  {{- end }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { {{- include "hathi.labels" . -}} }
  ports:
  - {name: postgresql, port: 5432, targetPort: 5432}
  - {name: rest, port: 8008, targetPort: 8008}
