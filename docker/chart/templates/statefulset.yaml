{{- $name := include "hathi.name" . -}}
{{- /* With another store the members would be two clusters during the update, and another user cannot read the data. */ -}}
{{- $fixed := printf "useEndpoints=%t userId=%v" .Values.useEndpoints (int .Values.userId | default "auto") -}}
{{- $installed := dig "metadata" "annotations" "hathi/fixed-values" $fixed (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) -}}
{{- if ne $installed $fixed -}}
{{- fail (printf "the cluster was installed with %s, and these values cannot be changed" $installed) -}}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: { {{- include "hathi.objectLabels" . -}} }
  annotations: {hathi/fixed-values: {{ $fixed }}}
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
      {{- $annotations := include "hathi.merge" (list .Values.podAnnotations) | fromJson }}
      {{- with .Values.config }}{{ $_ := set $annotations "checksum/config" (toYaml . | sha256sum) }}{{ end }}
      {{- with $annotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      serviceAccountName: {{ $name }}
      # The variables for a Service with a name like patroni-… would be read as configuration.
      enableServiceLinks: false
      # The time for a switchover and the stop of PostgreSQL.
      terminationGracePeriodSeconds: 120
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
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 6 }}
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
      # Only this container gets the key of the authority. Its script is not in the ConfigMap, which more users may change.
      - name: certificate
        {{- include "hathi.container" . | nindent 8 }}
        command:
        - sh
        - -c
        - |
          {{- .Files.Get "files/issue-certificate" | trim | nindent 10 }}
        args: [issue-certificate, {{ $name }}, {{ $name }}-replicas, $(POD_NAME).{{ $name }}-pods]
        env:
        - name: POD_NAME
          valueFrom: {fieldRef: {fieldPath: metadata.name}}
        - name: NAMESPACE
          valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
        - name: POD_IP
          valueFrom: {fieldRef: {fieldPath: status.podIP}}
        volumeMounts:
        - {name: authority, mountPath: /run/authority, readOnly: true}
        - {name: certificate, mountPath: /run/hathi}
      containers:
      - name: hathi
        {{- include "hathi.container" . | nindent 8 }}
        args: [/etc/hathi/main.yml]
        ports:
        - {name: postgresql, containerPort: 5432}
        - {name: rest, containerPort: 8008}
        env:
        - name: PATRONI_NAME
          valueFrom: {fieldRef: {fieldPath: metadata.name}}
        - name: PATRONI_KUBERNETES_NAMESPACE
          valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
        - name: PATRONI_KUBERNETES_POD_IP
          valueFrom: {fieldRef: {fieldPath: status.podIP}}
        - name: PATRONI_RESTAPI_CONNECT_ADDRESS
          value: $(PATRONI_KUBERNETES_POD_IP):8008
        - name: PATRONI_POSTGRESQL_CONNECT_ADDRESS
          value: $(PATRONI_KUBERNETES_POD_IP):5432
        - name: PATRONI_RESTAPI_USERNAME
          value: hathi
        {{- range list "restapi" "superuser" "replication" "rewind" }}
        - name: PATRONI_{{ upper . }}_PASSWORD
          valueFrom: {secretKeyRef: {name: {{ include "hathi.passwordSecret" $ | quote }}, key: {{ . }}-password}}
        {{- end }}
        {{- range .Values.extraEnv }}
        - {{ toJson . }}
        {{- end }}
        {{- with .Values.extraEnvFrom }}
        envFrom: {{ toJson . }}
        {{- end }}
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
        volumeMounts:
        - {name: data, mountPath: /var/lib/postgresql}
        - {name: file, mountPath: /etc/hathi, readOnly: true}
        - {name: certificate, mountPath: /run/hathi, readOnly: true}
        {{- if .Values.application.database }}
        - {name: application, mountPath: /run/application, readOnly: true}
        {{- end }}
        - {name: sockets, mountPath: /run/postgresql}
        - {name: shm, mountPath: /dev/shm}
        {{- range .Values.extraVolumeMounts }}
        - {{ toJson . }}
        {{- end }}
      {{- range .Values.sidecars }}
      {{- $context := (include "hathi.container" $ | fromYaml).securityContext }}
      - {{ mustMergeOverwrite (dict "securityContext" $context) . | toJson }}
      {{- end }}
      volumes:
      - name: file
        configMap: {name: {{ $name }}-file}
      - name: authority
        secret: {secretName: {{ include "hathi.authoritySecret" . | quote }}}
      {{- if .Values.application.database }}
      - name: application
        secret:
          secretName: {{ include "hathi.passwordSecret" . | quote }}
          items: [{key: application-password, path: password}]
      {{- end }}
      {{- range list "certificate" "sockets" "shm" }}
      - name: {{ . }}
        emptyDir: {medium: Memory}
      {{- end }}
      {{- range .Values.extraVolumes }}
      - {{ toJson . }}
      {{- end }}
  volumeClaimTemplates:
  - metadata:
      name: data
      labels: { {{- include "hathi.labels" . -}} }
    spec:
      accessModes: [ReadWriteOnce]
      {{- with .Values.storage.className }}
      storageClassName: {{ quote . }}
      {{- end }}
      resources:
        requests: {storage: {{ .Values.storage.size }}}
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
