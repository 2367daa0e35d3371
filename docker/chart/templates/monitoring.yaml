{{- if .Values.monitoring.enabled }}
{{- $labels := include "hathi.merge" (list .Values.commonLabels .Values.monitoring.labels) }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "hathi.name" . }}
  labels: {{ $labels }}
spec:
  selector:
    matchLabels: { {{- include "hathi.labels" . -}} }
  podMetricsEndpoints:
  - port: rest
    scheme: https
    tlsConfig:
      ca:
        secret: {name: {{ include "hathi.authoritySecret" . | quote }}, key: tls.crt}
{{- if .Values.monitoring.alerts }}
{{- /* Clusters in different namespaces may have the same name, so each rule reads only the job of this PodMonitor. */}}
{{- $selector := printf `{job="%s/%s"}` .Release.Namespace (include "hathi.name" .) }}
{{- $rules := .Files.Get "files/alerts.yml" | fromYaml }}
{{- range $rules.groups }}
{{- range .rules }}
{{- $_ := set . "expr" (regexReplaceAll `\b(hathi|patroni)_\w+` .expr (print "${0}" $selector) | replace `{job="hathi"}` $selector) }}
{{- $_ := set .labels "namespace" $.Release.Namespace }}
{{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "hathi.name" . }}
  labels: {{ $labels }}
spec: {{- toYaml $rules | nindent 2 }}
{{- end }}
{{- end }}
