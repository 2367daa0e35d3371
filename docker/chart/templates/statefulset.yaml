{{- $name := include "hathi.name" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: { {{- include "hathi.objectLabels" . -}} }
  annotations: {hathi/volumes: {{ include "hathi.volumes" . | squote }}}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-pods
  # Pods start without waiting for each other: the first may be down when the others are needed.
  podManagementPolicy: Parallel
  # An updated member becomes a synchronous standby before the next one stops, so that it can take over.
  minReadySeconds: 5
  selector:
    matchLabels: { {{- include "hathi.labels" . -}} }
  template:
    metadata:
      labels: { {{- include "hathi.labels" . }}{{ include "hathi.pairs" (list .Values.commonLabels .Values.podLabels) -}} }
      {{- $annotations := include "hathi.merge" (list (dict "kubectl.kubernetes.io/default-container" "hathi") .Values.podAnnotations) | fromJson }}
      {{- with include "hathi.localConfig" . | fromJson }}{{ $_ := set $annotations "checksum/config" (toYaml . | sha256sum) }}{{ end }}
      annotations: {{ toJson $annotations }}
    spec:
      {{- include "hathi.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}
      # The time for a switchover and the stop of PostgreSQL.
      terminationGracePeriodSeconds: 120
      {{- if eq .Values.spread "even" }}
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: {{ .Values.spreadTopologyKey }}
        whenUnsatisfiable: DoNotSchedule
        # A node that takes no member, such as one of the control plane, must not count as an empty one.
        nodeTaintsPolicy: Honor
        labelSelector: {matchLabels: { {{- include "hathi.labels" . -}} }}
      {{- end }}
      affinity:
        podAntiAffinity:
          {{- $term := printf "{topologyKey: %s, labelSelector: {matchLabels: {%s}}}" .Values.spreadTopologyKey (include "hathi.labels" .) }}
          {{- if eq .Values.spread "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
          - {{ $term }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            podAffinityTerm: {{ $term }}
          {{- end }}
      initContainers:
      - name: first-secrets
        command: [bash, /usr/local/lib/hathi/follow-secrets, start]
        {{- include "hathi.secretsContainer" . | nindent 8 }}
      {{- if .Values.image.previousTag }}
      {{- include "hathi.previous" . | nindent 6 }}
      {{- end }}
      {{- if or (.Values.walStorage).size (.Values.fromBackup).repository }}
      - name: data
        command:
        - bash
        - /usr/local/lib/hathi/prepare-data
        {{- if (.Values.fromBackup).repository }}
        {{- $options := dict "repository" "from-backup" "cluster" "from-cluster" "tool" "backup-tool" }}
        {{- range $key, $value := .Values.fromBackup }}
        {{- if $value }}
        - {{ print "--" (get $options $key | default (kebabcase $key)) (ternary "" (print "=" $value) (kindIs "bool" $value)) | quote }}
        {{- end }}
        {{- end }}
        {{- end }}
        {{- include "hathi.serverContainer" . | nindent 8 }}
      {{- end }}
      containers:
      - name: hathi
        {{- include "hathi.serverContainer" . | nindent 8 }}
        args: [/etc/hathi/main.yml]
        ports:
        - {name: postgresql, containerPort: 5432}
        - {name: rest, containerPort: 8008}
        # Alive: the HA loop makes progress, whatever the state and the role of PostgreSQL. An outage of
        # the API server does not restart a Pod.
        livenessProbe:
          httpGet: {path: /liveness, port: rest, scheme: HTTPS}
          periodSeconds: 10
          timeoutSeconds: 5
          failureThreshold: 6
          initialDelaySeconds: 10
        # Ready: this member is the leader, or a standby that lags little.
        readinessProbe:
          httpGet: {path: /readiness, port: rest, scheme: HTTPS}
          periodSeconds: 5
          timeoutSeconds: 5
          failureThreshold: 3
      - name: secrets
        command: [bash, /usr/local/lib/hathi/follow-secrets, follow]
        {{- include "hathi.secretsContainer" . | nindent 8 }}
      {{- range .Values.sidecars }}
      {{- $context := (include "hathi.container" $ | fromYaml).securityContext }}
      - {{ mustMergeOverwrite (dict "securityContext" $context) . | toJson }}
      {{- end }}
      volumes:
      - {name: file, configMap: {name: {{ $name }}-file}}
      - {name: state, secret: {secretName: {{ $name }}-state}}
      {{- range $value, $secret := include "hathi.secrets" . | fromJson }}
      - {name: {{ kebabcase $value }}, secret: {secretName: {{ quote $secret }}}}
      {{- end }}
      {{- range list "credentials" "secrets-tmp" "sockets" "shm" }}
      - {name: {{ . }}, emptyDir: {medium: Memory}}
      {{- end }}
      - {name: tmp, emptyDir: {}}
      {{- if .Values.image.previousTag }}
      - {name: previous, emptyDir: {}}
      {{- end }}
      {{- range .Values.extraVolumes }}
      - {{ toJson . }}
      {{- end }}
  volumeClaimTemplates:
  {{- range $volume, $claim := include "hathi.volumes" . | fromJson }}
  - metadata:
      name: {{ $volume }}
      labels: { {{- include "hathi.labels" $ -}} }
    spec:
      accessModes: [ReadWriteOnce]
      {{- with $claim.className }}
      storageClassName: {{ quote . }}
      {{- end }}
      resources:
        requests: {storage: {{ $claim.size }}}
  {{- end }}
---
# A drain of nodes takes one member at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: { {{- include "hathi.objectLabels" . -}} }
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { {{- include "hathi.labels" . -}} }
