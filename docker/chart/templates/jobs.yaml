{{- /* Two Jobs do what needs the running cluster, so that the objects are the same with and without access to it. */}}
{{- $name := include "hathi.name" . }}
{{- $labels := printf "{%s}" (include "hathi.objectLabels" .) }}
{{- $before := "pre-install,pre-upgrade,pre-rollback" }}
{{- $cleanup := "before-hook-creation,hook-succeeded" }}
{{- $hook := dict "helm.sh/hook" $before "helm.sh/hook-weight" "-1" "helm.sh/hook-delete-policy" $cleanup }}
{{- $metadata := dict "name" (print $name "-check") "labels" (fromYaml $labels) "annotations" $hook | toJson }}
apiVersion: v1
kind: ServiceAccount
metadata: {{ $metadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ $metadata }}
rules:
- {apiGroups: [""], resources: [pods, persistentvolumeclaims], verbs: [list]}
- {apiGroups: [""], resources: [{{ ternary "endpoints" "configmaps" .Values.useEndpoints }}], resourceNames: [{{ $name }}-config], verbs: [get]}
- {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name }}], verbs: [get, patch, delete]}
- {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-state], verbs: [get]}
- apiGroups: [""]
  resources: [persistentvolumeclaims]
  resourceNames: [{{ range until 16 }}data-{{ $name }}-{{ . }}, wal-{{ $name }}-{{ . }}, {{ end }}]
  verbs: [patch]
{{- if not (and .Values.passwordSecret .Values.authoritySecret) }}
- {apiGroups: [""], resources: [secrets], verbs: [create]}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-check}
subjects: [{kind: ServiceAccount, name: {{ $name }}-check}]

{{- define "hathi.release" }}
{{- $metadata := printf "labels: {%s}" (include "hathi.objectLabels" .) }}
{{- range $value, $_ := include "hathi.secrets" . | fromJson }}
{{ $value }}: {{ get $.Values $value | default "" | quote }}
{{- end }}
generated:
  passwordSecret: {metadata: {name: {{ include "hathi.passwordSecret" . | quote }}, {{ $metadata }}}}
  authoritySecret: {metadata: {name: {{ include "hathi.authoritySecret" . | quote }}, {{ $metadata }}}, type: kubernetes.io/tls}
replicas: {{ .Values.replicas }}
fixed: {{ include "hathi.fixedValues" . }}
volumes: {{ include "hathi.volumes" . }}
backupTool: {{ ((.Values.config).backup).tool | default (.Values.fromBackup).tool | toJson }}
file: {{ include "hathi.file" . | fromYaml | toJson }}
template: {{ (include (print .Template.BasePath "/statefulset.yaml") . | fromYaml).spec.template | toJson }}
defaults: {{ (include "hathi.defaults" . | fromYaml).bootstrap.dcs | toJson }}
declared: {{ include "hathi.declared" . }}
{{- end }}

{{- range $job, $script := dict "check" "check-release" "settings" "apply-settings" }}
{{- $isCheck := eq $job "check" }}
{{- with $ }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ $job }}
  labels: {{ $labels }}
  annotations:
    helm.sh/hook: {{ ternary $before (replace "pre-" "post-" $before) $isCheck }}
    helm.sh/hook-delete-policy: {{ $cleanup }}
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: {{ ternary 280 1200 $isCheck }}
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      # With the labels of the cluster it would be a member.
      labels: {hathi/job-of: {{ $name }}{{ include "hathi.pairs" (list .Values.commonLabels) -}} }
    spec:
      {{- include "hathi.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}{{ if $isCheck }}-check{{ end }}
      restartPolicy: Never
      terminationGracePeriodSeconds: 1
      {{- if .Values.image.previousTag }}
      initContainers: {{- include "hathi.previous" . | nindent 6 }}
      {{- end }}
      containers:
      - name: {{ $job }}
        {{- include "hathi.container" . | nindent 8 }}
        resources: {requests: {cpu: 100m, memory: 64Mi}, limits: {cpu: 1, memory: 512Mi}}
        command: [bash, /usr/local/lib/hathi/{{ $script }}]
        env: {{- include "hathi.env" . | nindent 8 }}
        - {name: RELEASE, value: {{ include "hathi.release" . | fromYaml | toJson | b64enc }}}
        volumeMounts:
        {{- range $value, $_ := include "hathi.secrets" . | fromJson }}
        - {name: {{ kebabcase $value }}, mountPath: /run/mounted/{{ $value }}}
        {{- end }}
        {{- $empty := dict "tmp" "/tmp" "credentials" "/run/hathi" "sockets" "/run/postgresql" "data" "/var/lib/postgresql" "previous" "/opt/previous" }}
        {{- range $volume, $path := merge (dict "file" "/etc/hathi") $empty }}
        - {name: {{ $volume }}, mountPath: {{ $path }}}
        {{- end }}
      volumes:
      - {name: file, configMap: {name: {{ $name }}-file, optional: true}}
      {{- range $value, $secret := include "hathi.secrets" . | fromJson }}
      - {name: {{ kebabcase $value }}, secret: {secretName: {{ quote $secret }}, optional: true}}
      {{- end }}
      {{- range $volume, $_ := $empty }}
      - {name: {{ $volume }}, emptyDir: { {{- if ne $volume "previous" }}medium: Memory{{ end -}} }}
      {{- end }}
{{- end }}
{{- end }}
