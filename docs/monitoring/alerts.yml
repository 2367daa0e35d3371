# Alert rules for Prometheus: docs/monitoring.md. Their tests are in tests/alerts.yml.
# The runbooks are the pages that the packages install. If you serve them on a site of your own, put its address here.
groups:
- name: hathi
  rules:
  - alert: HathiNoLeader
    expr: sum by (scope) ((patroni_primary + patroni_standby_leader) * patroni_postgres_running) == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.scope }} has no running leader"
      runbook_url: file:///usr/share/doc/hathi/docs/problems.md#no-leader
  - alert: HathiTwoPrimaries
    expr: sum by (scope) (patroni_primary * patroni_postgres_running) > 1
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.scope }} has more than one primary"
      runbook_url: file:///usr/share/doc/hathi/docs/problems.md#two-timelines
  - alert: HathiDcsUnreachable
    expr: timestamp(patroni_dcs_last_seen) - patroni_dcs_last_seen > hathi_ttl_seconds + 30
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.name }} of {{ $labels.scope }} cannot reach the store"
      runbook_url: file:///usr/share/doc/hathi/docs/problems.md#the-store-is-unreachable
  - alert: HathiAgentDown
    expr: up{job="hathi"} == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "The agent at {{ $labels.instance }} does not answer"
      runbook_url: file:///usr/share/doc/hathi/docs/problems.md
  - alert: HathiStoreAtRisk
    expr: max by (scope) (hathi_dcs_voters_answering < hathi_dcs_voters and 2 * (hathi_dcs_voters_answering - 1) <= hathi_dcs_voters)
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "Only {{ $value }} voters of the store of {{ $labels.scope }} answer: the next failure stops writes"
      runbook_url: file:///usr/share/doc/hathi/docs/members.md
  - alert: HathiWraparound
    expr: hathi_wraparound_age > 1.8e9
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "The counter {{ $labels.counter }} of {{ $labels.scope }} is close to a wraparound, which stops writes"
      runbook_url: file:///usr/share/doc/hathi/docs/problems.md
  - alert: HathiSurvivesNoFailure
    # A single node is silent, a pause has an alert of its own, and a switchover or a restart is shorter than the wait.
    expr: max by (scope) (hathi_failures_survived) == 0 and on (scope) count by (scope) (patroni_version) > 1 unless on (scope) patroni_is_paused == 1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.scope }} survives no failure; hathi ctl explain tells why"
      runbook_url: file:///usr/share/doc/hathi/docs/monitoring.md
  - alert: HathiProblem
    expr: hathi_problem == 1
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.name }} of {{ $labels.scope }} has the problem {{ $labels.kind }}"
      runbook_url: file:///usr/share/doc/hathi/docs/problems.md
  - alert: HathiBackupTooOld
    expr: max by (scope) (hathi_backup_age_seconds > hathi_backup_max_age_seconds)
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "The last good backup of {{ $labels.scope }} began {{ $value | humanizeDuration }} ago"
      runbook_url: file:///usr/share/doc/hathi/docs/backups.md
  - alert: HathiBackupNotVerified
    expr: min by (scope) (hathi_backup_verified) == 0 or max by (scope) (hathi_backup_verification_age_seconds) > 15 * 86400
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "The last verification of a backup of {{ $labels.scope }} has failed, or is older than 15 days"
      runbook_url: file:///usr/share/doc/hathi/docs/backups.md
  - alert: HathiCommitsNotArchived
    expr: hathi_unarchived_age_seconds > hathi_archive_timeout_seconds + 300
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "The archive of {{ $labels.scope }} lacks the commits of the last {{ $value | humanizeDuration }}"
      runbook_url: file:///usr/share/doc/hathi/docs/backups.md
  - alert: HathiPostgresDown
    expr: patroni_postgres_running == 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "PostgreSQL does not run on {{ $labels.name }} of {{ $labels.scope }}"
      runbook_url: file:///usr/share/doc/hathi/docs/problems.md
  - alert: HathiNotStreaming
    expr: patroni_postgres_streaming == 0 and patroni_replica == 1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.name }} of {{ $labels.scope }} does not stream"
      runbook_url: file:///usr/share/doc/hathi/docs/problems.md#a-lagging-standby
  - alert: HathiStandbyLags
    expr: max by (scope) (patroni_xlog_location offset 1m) > on (scope) group_right () (patroni_xlog_replayed_location > 0) + 16 * 1024 * 1024
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.name }} of {{ $labels.scope }} lags"
      runbook_url: file:///usr/share/doc/hathi/docs/problems.md#a-lagging-standby
  - alert: HathiPendingRestart
    expr: patroni_pending_restart == 1
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "A parameter waits for a restart of {{ $labels.name }} of {{ $labels.scope }}"
      runbook_url: file:///usr/share/doc/hathi/docs/problems.md#a-wrong-configuration
  - alert: HathiPaused
    expr: max by (scope) (patroni_is_paused) == 1
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.scope }} is paused and does not fail over"
      runbook_url: file:///usr/share/doc/hathi/docs/problems.md#no-leader
