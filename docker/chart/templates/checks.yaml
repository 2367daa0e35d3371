{{- /* Refuses additions that collide with the chart's own. Kubernetes would accept some of them, and notice others only
when it has already deleted a Pod. This file makes no object. */}}
{{- $labels := list "application" "cluster-name" "role" "controller-revision-hash" }}
{{- range $value, $keys := dict "commonLabels" $labels "podLabels" $labels "podAnnotations" (list "status") }}
  {{- range $keys }}
    {{- if hasKey (get $.Values $value | default dict) . }}
      {{- fail (printf "%s has the key %s, by which the members find each other and their leader; choose another key" $value .) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if hasKey ((.Values.serviceAccount).annotations | default dict) "helm.sh/resource-policy" }}
  {{- fail "serviceAccount.annotations has helm.sh/resource-policy, which the chart sets so that the leader can release its lock; remove it" }}
{{- end }}
{{- range $value, $key := dict "extraEnv" "name" "extraEnvFrom" "prefix" }}
  {{- range get $.Values $value | default list }}
    {{- if hasPrefix "PATRONI_" (get . $key) }}
      {{- fail (printf "%s has %s, which would override the configuration; use the value config" $value (get . $key)) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- range $key, $selected := dict "role_label" "role" "scope_label" "cluster-name" "leader_label_value" "primary" "follower_label_value" "replica" }}
  {{- if ne (dig "kubernetes" $key $selected ($.Values.config | default dict) | toString) $selected }}
    {{- fail (printf "config.kubernetes.%s must be %s, by which the Services find their Pods; remove it" $key $selected) }}
  {{- end }}
{{- end }}
{{- range $value := list "service" "replicaService" }}
  {{- $service := get $.Values $value | default dict }}
  {{- $balancer := list "LoadBalancer" }}
  {{- range $key, $types := dict "loadBalancerClass" $balancer "loadBalancerSourceRanges" $balancer "externalTrafficPolicy" (append $balancer "NodePort") }}
    {{- if and (get $service $key) (not (has $service.type $types)) }}
      {{- fail (printf "%s.%s needs the type %s; set that type, or remove the key" $value $key (join " or " $types)) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $config := include "hathi.file" . | fromYaml }}
{{- range $name, $_ := $config.postgresql.parameters }}
  {{- if regexMatch "(?i)^(max_(connections|wal_senders|prepared_transactions|locks_per_transaction|replication_slots|worker_processes)|track_commit_timestamp|wal_(level|log_hints|keep_size))$" $name }}
    {{- fail (printf "config.postgresql.parameters.%s has no effect, because all members must share it; move it below config.bootstrap.dcs" $name) }}
  {{- end }}
{{- end }}
{{- range list "kubernetes.labels" "kubernetes.ports" "kubernetes.use_endpoints" "restapi.listen" "restapi.certfile" "restapi.authentication" "postgresql.listen" "postgresql.data_dir" "postgresql.pgpass" "postgresql.authentication.superuser.username" "postgresql.parameters.ssl" "postgresql.parameters.unix_socket_directories" }}
  {{- $given := $.Values.config }}
  {{- range splitList "." . }}{{ $given = get ($given | default dict) . }}{{ end }}
  {{- if not (has (toJson $given) (list `""` "null")) }}
    {{- fail (printf "config.%s belongs to the chart, whose Pods and Services depend on it; remove it" .) }}
  {{- end }}
{{- end }}
{{- if eq (toString $config.restapi.verify_client) "required" }}
  {{- fail "config.restapi.verify_client is required, and the probes of the Pods have no certificate; set it to optional" }}
{{- end }}
{{- range $value, $place := dict "config.backup" ($config.backup).repository "fromBackup" (.Values.fromBackup).repository }}
  {{- $isReachable := not (hasPrefix "/" (toString $place)) }}
  {{- range $.Values.extraVolumeMounts }}{{ $isReachable = or $isReachable (hasPrefix (print (clean .mountPath) "/") (print $place "/")) }}{{ end }}
  {{- if not $isReachable }}
    {{- fail (printf "%s.repository is %s, where no shared volume is mounted; add one to extraVolumeMounts, or name a bucket" $value $place) }}
  {{- end }}
{{- end }}
{{- $rules := $config.postgresql.pg_hba | default $config.bootstrap.dcs.postgresql.pg_hba | join "\n" }}
{{- range $pattern, $rule := dict `local\s.*\s(peer|trust)` "local all all peer" `host(ssl)?\s+\S*replication` "hostssl replication replicator all scram-sha-256" }}
  {{- if not (regexMatch (print `(?m)^\s*` $pattern) $rules) }}
    {{- fail (printf "config has a pg_hba, which replaces the chart's list and lacks a rule that the members need; add: %s" $rule) }}
  {{- end }}
{{- end }}
{{- with include "hathi.withoutNulls" .Values.fromBackup | fromJson }}
  {{- if not (and .repository .purpose) }}
    {{- fail "fromBackup needs a repository and a purpose: rebuild if the original is lost, or copy if it runs on" }}
  {{- else if and (eq .purpose "rebuild") (not ($config.backup).repository) }}
    {{- fail "fromBackup has the purpose rebuild, and the cluster would take no backups; also set config.backup.repository" }}
  {{- end }}
{{- end }}

{{- $pod := (include (print .Template.BasePath "/statefulset.yaml") . | fromYaml).spec.template.spec }}
{{- $volumes := include "hathi.volumes" . | fromJson | keys }}
{{- range $pod.volumes }}
  {{- if has .name $volumes }}
    {{- fail (printf "extraVolumes has the name %s, which another volume has; choose another name" .name) }}
  {{- end }}
  {{- $volumes = append $volumes .name }}
{{- end }}
{{- $containers := list }}
{{- $ports := list }}
{{- range concat $pod.initContainers $pod.containers }}
  {{- if has .name $containers }}
    {{- fail (printf "sidecars has the name %s, which another container has; choose another name" .name) }}
  {{- end }}
  {{- $containers = append $containers .name }}
  {{- range .ports }}
    {{- range compact (list .name (printf "%v/%s" .containerPort (.protocol | default "TCP"))) }}
      {{- if has . $ports }}
        {{- fail (printf "sidecars has the port %s, which is in use in the Pod; choose another one" .) }}
      {{- end }}
      {{- $ports = append $ports . }}
    {{- end }}
  {{- end }}
  {{- $value := ternary "extraVolumeMounts" "sidecars" (has .name (list "hathi" "data")) }}
  {{- $paths := list }}
  {{- range .volumeMounts }}
    {{- /* /var/run is a link to /run. */}}
    {{- $path := regexReplaceAll "^/var/run/" (clean .mountPath) "/run/" }}
    {{- $isInside := and (ne $value "sidecars") (regexMatch "^/(var/lib/postgresql/data(/|$)|(etc|run)/hathi/)" $path) }}
    {{- if not (has .name $volumes) }}
      {{- fail (printf "%s mounts the volume %s, which does not exist; add it to extraVolumes" $value .name) }}
    {{- else if or $isInside (has $path $paths) }}
      {{- fail (printf "%s would hide a part of another volume at %s; choose another mountPath" $value .mountPath) }}
    {{- end }}
    {{- $paths = append $paths $path }}
  {{- end }}
{{- end }}
