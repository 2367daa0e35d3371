# The common configuration of all members; the rest comes from their environment.
apiVersion: v1
kind: ConfigMap
metadata:
  # Without the labels of the cluster, because it is not part of its state.
  name: {{ include "hathi.name" . }}-file
  {{- with .Values.commonLabels }}
  labels: {{ include "hathi.merge" (list .) }}
  {{- end }}
data:
  main.yml: |
    {{- include "hathi.file" . | nindent 4 }}
