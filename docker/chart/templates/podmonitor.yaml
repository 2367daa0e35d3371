{{- if .Values.monitoring.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "hathi.name" . }}
  labels: {{- toYaml .Values.monitoring.labels | nindent 4 }}
spec:
  selector:
    matchLabels: { {{- include "hathi.labels" . -}} }
  podMetricsEndpoints:
  - port: rest
    scheme: https
    tlsConfig:
      ca:
        secret: {name: {{ include "hathi.authoritySecret" . | quote }}, key: tls.crt}
{{- end }}
