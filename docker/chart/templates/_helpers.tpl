{{/* The name of the cluster. The longest name that is made of it is that of a Pod's revision. */}}
{{- define "hathi.name" -}}
{{- $name := .Values.fullnameOverride | default (ternary .Release.Name (printf "%s-%s" .Release.Name .Chart.Name) .Chart.IsRoot) -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,50}[a-z0-9])?$" $name) -}}
{{- fail (printf "the name %q must begin with a letter, and have at most 52 lower-case letters, digits and hyphens; set fullnameOverride" $name) -}}
{{- else if regexMatch "^(y|n|yes|no|on|off|true|false|null)$" $name -}}
{{- fail (printf "the name %q is no text in YAML; set fullnameOverride" $name) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{/* The labels by which the members, of hathi or of Patroni, find each other and the state of their cluster. */}}
{{- define "hathi.labels" -}}
application: patroni, cluster-name: {{ include "hathi.name" . | quote }}
{{- end }}

{{/* Merges a list of mappings, as JSON. A later entry wins, and null removes one. */}}
{{- define "hathi.merge" -}}
{{- $merged := dict }}
{{- range . }}
  {{- range $key, $value := . }}
    {{- $_ := set $merged $key $value }}
    {{- if kindIs "invalid" $value }}{{ $_ := unset $merged $key }}{{ end }}
  {{- end }}
{{- end }}
{{- toJson $merged }}
{{- end }}

{{/* The same entries, to follow others between braces. */}}
{{- define "hathi.pairs" -}}
{{ range $key, $value := include "hathi.merge" . | fromJson }}, {{ toJson $key }}: {{ toJson $value }}{{ end }}
{{- end }}

{{/* Selectors and the claims of volumes cannot be changed later, so they do not get these. */}}
{{- define "hathi.objectLabels" -}}
{{ include "hathi.labels" . }}{{ include "hathi.pairs" (list .Values.commonLabels) }}
{{- end }}

{{- define "hathi.passwordSecret" -}}
{{ .Values.passwordSecret | default (include "hathi.name" .) }}
{{- end }}

{{- define "hathi.authoritySecret" -}}
{{ .Values.authoritySecret | default (printf "%s-authority" (include "hathi.name" .)) }}
{{- end }}

{{/* The names of the Secrets that the Pods mount, by their values, as JSON. */}}
{{- define "hathi.secrets" -}}
{{- $names := dict "passwordSecret" (include "hathi.passwordSecret" .) "authoritySecret" (include "hathi.authoritySecret" .) }}
{{- range $value := list "certificateSecret" "backupSecret" }}
  {{- with get $.Values $value }}{{ $_ := set $names $value . }}{{ end }}
{{- end }}
{{- toJson $names }}
{{- end }}

{{/* The volumes of each member, as JSON. */}}
{{- define "hathi.volumes" -}}
{{- $volumes := dict }}
{{- range $name, $value := dict "data" .Values.storage "wal" .Values.walStorage }}
  {{- if ($value).size }}{{ $_ := set $volumes $name (dict "size" $value.size "className" ($value.className | default "")) }}{{ end }}
{{- end }}
{{- toJson $volumes }}
{{- end }}

{{/* With another store the members would be two clusters during the update, another user cannot read the data,
Kubernetes adds no volume to the Pods of a StatefulSet, and the application is created only once. */}}
{{- define "hathi.fixedValues" -}}
useEndpoints={{ .Values.useEndpoints }} userId={{ int .Values.userId | default "auto" }}{{ if (.Values.walStorage).size }} walStorage{{ end }}
{{- with .Values.application }}{{ if .database }} application={{ .user }}/{{ .database }}{{ end }}{{ end }}
{{- end }}

{{/* The settings that each release writes to the dynamic configuration, as JSON. The members cannot tell a lower number
of replicas from a failure, and would stay strict. */}}
{{- define "hathi.declared" -}}
{{- $declared := dict }}
{{- if has (int .Values.replicas) (list 1 2) }}{{ $_ := set $declared "synchronous_mode_strict" false }}{{ end }}
{{- mustMergeOverwrite $declared (include "hathi.withoutNulls" ((.Values.config).bootstrap).dcs | fromJson) | toJson }}
{{- end }}

{{/* The configuration file without the value `config`. It has the settings that `hathi init` writes. */}}
{{- define "hathi.defaults" -}}
{{- $count := max 1 (div (sub .Values.replicas 1) 2) -}}
scope: {{ include "hathi.name" . | quote }}
kubernetes:
  labels: {application: patroni}
  {{- if .Values.useEndpoints }}
  use_endpoints: true
  ports: [{name: postgresql, port: 5432}]
  {{- end }}
restapi:
  listen: 0.0.0.0:8008
  certfile: /run/hathi/node.pem
  cafile: /run/hathi/authority.pem
  authentication:
    username: hathi
    password_file: /run/hathi/restapi-password
    previous_password_file: /run/hathi/restapi-previous-password
ctl:
  certfile: /run/hathi/node.pem
bootstrap:
  dcs:
    ttl: 30
    loop_wait: 10
    retry_timeout: 10
    synchronous_mode: quorum
    check_timeline: true
    fast_failover: "on"
    failsafe_mode: true
    {{- /* A count of 1 that is written out is the operator's, and the leader would not adjust it. */}}
    {{- if gt $count 1 }}
    synchronous_node_count: {{ $count }}
    {{- end }}
    automatic_node_count: {{ $count }}
    postgresql:
      use_pg_rewind: true
      {{- if gt (int .Values.replicas) 5 }}
      {{- $limit := mul 10 (div (add .Values.replicas 4) 5) }}
      parameters: {max_wal_senders: {{ $limit }}, max_replication_slots: {{ $limit }}}
      {{- end }}
      pg_hba:
      - local all all peer
      - hostssl replication replicator all scram-sha-256
      - hostssl all all all scram-sha-256
  initdb: [{encoding: UTF8}, {locale: C.UTF-8}, data-checksums, {auth: scram-sha-256}]
  {{- if (.Values.fromBackup).repository }}
  permit_file: /var/lib/postgresql/data.permit
  {{- end }}
  {{- with .Values.application }}
  {{- if and .database (or (not .user) (regexMatch "^(postgres|replicator|rewind_user|public|none|pg_.*)$" .user)) }}
  {{- fail "application.user must be the name of a new user; postgres, replicator, rewind_user, public, none and pg_* are taken" }}
  {{- else if has .database (list "postgres" "template0" "template1") }}
  {{- fail "application.database must be the name of a new database; postgres, template0 and template1 exist already" }}
  {{- else if and .database (pick (dig "bootstrap" dict ($.Values.config | default dict)) "post_bootstrap" "post_init") }}
  {{- fail "config.bootstrap.post_bootstrap would replace the script that creates application.database; set that value to an empty text" }}
  {{- else if .database }}
  post_bootstrap: bash /usr/local/lib/hathi/application create {{ .database }}
  {{- end }}
  {{- end }}
postgresql:
  listen: 0.0.0.0:5432
  data_dir: /var/lib/postgresql/data
  # The agent keeps the passwords in force beside this file, and the next Pod may need them.
  pgpass: /var/lib/postgresql/pgpass
  authentication:
    {{- range $login, $user := dict "superuser" "postgres" "replication" "replicator" "rewind" "rewind_user" }}
    {{ $login }}: {username: {{ $user }}, password_file: /run/hathi/{{ $login }}-password, sslmode: verify-ca, sslrootcert: /run/hathi/authority.pem}
    {{- end }}
  parameters:
    unix_socket_directories: /run/postgresql
    password_encryption: scram-sha-256
    ssl: "on"
    ssl_cert_file: /run/hathi/server.pem
    ssl_key_file: /run/hathi/server.pem
{{- end }}

{{/* The value `config` without the dynamic configuration, as JSON. */}}
{{- define "hathi.localConfig" -}}
{{- $config := omit (include "hathi.withoutNulls" .Values.config | fromJson) "bootstrap" }}
{{- with omit (include "hathi.withoutNulls" (.Values.config).bootstrap | fromJson) "dcs" }}{{ $_ := set $config "bootstrap" . }}{{ end }}
{{- toJson $config }}
{{- end }}

{{/* A mapping as JSON, without the keys that --set has made null. Helm removes only those that have a default. */}}
{{- define "hathi.withoutNulls" -}}
{{- $kept := dict }}
{{- range $key, $value := . }}
  {{- if kindIs "map" $value }}{{ $_ := set $kept $key (include "hathi.withoutNulls" $value | fromJson) }}
  {{- else if not (kindIs "invalid" $value) }}{{ $_ := set $kept $key $value }}
  {{- end }}
{{- end }}
{{- toJson $kept }}
{{- end }}

{{- define "hathi.file" -}}
{{- if hasKey (.Values.config | default dict) "citus" }}
{{- fail "config.citus is not supported, because the Role and the labels of this chart name no Citus group; remove it, or write manifests of your own" }}
{{- end -}}
{{- $declared := dict "bootstrap" (dict "dcs" (include "hathi.declared" . | fromJson)) -}}
{{ mustMergeOverwrite (include "hathi.defaults" . | fromYaml) $declared (include "hathi.localConfig" . | fromJson) | toYaml }}
{{- end }}
