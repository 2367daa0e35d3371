{{/* What the Pods of the members and those of the Jobs have in common. */}}
{{- define "hathi.pod" -}}
# The variables for a Service with a name like patroni-… would be read as configuration.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  seccompProfile: {type: RuntimeDefault}
  {{- with int .Values.userId }}
  runAsUser: {{ . }}
  runAsGroup: {{ . }}
  fsGroup: {{ . }}
  {{- end }}
  # Otherwise the kubelet changes the mode of each file of the database before each start.
  fsGroupChangePolicy: OnRootMismatch
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
{{- range . }}
- name: {{ quote . }}
{{- end }}
{{- end }}
{{- range $key := list "nodeSelector" "tolerations" "priorityClassName" }}
{{- with get $.Values $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{- define "hathi.container" -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* For a container that runs scripts. It has a limit of the CPU if the members have, so that the Pod keeps its QoS class. */}}
{{- define "hathi.smallResources" -}}
{{- if ((.Values.resources).limits).cpu -}}
resources: {limits: {cpu: 200m, memory: 64Mi}}
{{- else -}}
resources: {requests: {cpu: 20m}, limits: {memory: 64Mi}}
{{- end }}
{{- end }}

{{- define "hathi.env" -}}
- {name: PATRONI_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
- {name: PATRONI_KUBERNETES_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
- {name: PATRONI_KUBERNETES_POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
- {name: PATRONI_RESTAPI_CONNECT_ADDRESS, value: "$(PATRONI_KUBERNETES_POD_IP):8008"}
- {name: PATRONI_POSTGRESQL_CONNECT_ADDRESS, value: "$(PATRONI_KUBERNETES_POD_IP):5432"}
{{- if .Values.image.previousTag }}
- {name: PATRONI_POSTGRESQL_BIN_DIR, value: /opt/previous/bin}
{{- end }}
- {name: CLUSTER_NAME, value: {{ include "hathi.name" . }}}
- {name: CLUSTER_STORE, value: {{ ternary "endpoints" "configmaps" .Values.useEndpoints }}}
{{- if .Values.application.database }}
- {name: APPLICATION_USER, value: {{ quote .Values.application.user }}}
{{- end }}
{{- end }}

{{/* The container that copies the programs of the old major version. PostgreSQL finds its files relative to them. */}}
{{- define "hathi.previous" -}}
- name: previous
  {{- $image := merge (dict "tag" .Values.image.previousTag) .Values.image }}
  {{- include "hathi.container" (dict "Values" (dict "image" $image)) | nindent 2 }}
  {{- include "hathi.smallResources" . | nindent 2 }}
  command:
  - sh
  - -ec
  - |
    cd /opt/previous && rm -rf usr bin
    cp -rL --parents /usr/lib/postgresql /usr/share/postgresql . && cp -L /etc/os-release .
    ln -s ".$(dirname "$(command -v postgres)")" bin
  volumeMounts: [{name: previous, mountPath: /opt/previous}]
{{- end }}

{{/* The containers that read the Secrets. Only these get the key of the authority. */}}
{{- define "hathi.secretsContainer" -}}
{{ include "hathi.container" . }}
{{ include "hathi.smallResources" . }}
env:
{{ include "hathi.env" . }}
volumeMounts:
{{- range $value, $_ := omit (include "hathi.secrets" . | fromJson) "backupSecret" }}
- {name: {{ kebabcase $value }}, mountPath: /run/mounted/{{ $value }}, readOnly: true}
{{- end }}
- {name: state, mountPath: /run/state, readOnly: true}
- {name: credentials, mountPath: /run/hathi}
- {name: sockets, mountPath: /run/postgresql}
- {name: secrets-tmp, mountPath: /tmp}
{{- end }}

{{/* The containers that run hathi and PostgreSQL. */}}
{{- define "hathi.serverContainer" -}}
{{ include "hathi.container" . }}
resources: {{ toJson (.Values.resources | default dict) }}
env:
{{ include "hathi.env" . }}
{{- range .Values.extraEnv }}
- {{ toJson . }}
{{- end }}
{{- with .Values.extraEnvFrom }}
envFrom: {{ toJson . }}
{{- end }}
volumeMounts:
- {name: data, mountPath: /var/lib/postgresql}
{{- if (.Values.walStorage).size }}
- {name: wal, mountPath: /var/lib/wal}
{{- end }}
- {name: file, mountPath: /etc/hathi, readOnly: true}
- {name: credentials, mountPath: /run/hathi, readOnly: true}
{{- if .Values.backupSecret }}
- {name: backup-secret, mountPath: /etc/pgbackrest, readOnly: true}
{{- end }}
{{- if .Values.image.previousTag }}
- {name: previous, mountPath: /opt/previous, readOnly: true}
{{- end }}
- {name: sockets, mountPath: /run/postgresql}
- {name: shm, mountPath: /dev/shm}
- {name: tmp, mountPath: /tmp}
{{- range .Values.extraVolumeMounts }}
- {{ toJson . }}
{{- end }}
{{- end }}
