{{- $name := include "hathi.name" . }}
{{- /* The volumes outlive the release, and are of no use without their passwords. So Helm keeps both Secrets. */}}
{{- if not .Values.passwordSecret }}
{{- $old := dig "data" dict (lookup "v1" "Secret" .Release.Namespace $name) }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: { {{- include "hathi.objectLabels" . -}} }
  annotations: {helm.sh/resource-policy: keep}
data:
  {{- range list "superuser" "replication" "rewind" "restapi" "application" }}
  {{ . }}-password: {{ get $old (printf "%s-password" .) | default (randAlphaNum 32 | b64enc) | quote }}
  {{- end }}
{{- end }}
{{- if not .Values.authoritySecret }}
{{- $data := dig "data" dict (lookup "v1" "Secret" .Release.Namespace (include "hathi.authoritySecret" .)) }}
{{- if not $data }}
{{- $new := genCAWithKey (printf "hathi %s" $name) 36500 (genPrivateKey "ecdsa") }}
{{- $data = dict "tls.crt" ($new.Cert | b64enc) "tls.key" ($new.Key | b64enc) }}
{{- end }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ include "hathi.authoritySecret" . }}
  labels: { {{- include "hathi.objectLabels" . -}} }
  annotations: {helm.sh/resource-policy: keep}
data: {{- toYaml $data | nindent 2 }}
{{- end }}
