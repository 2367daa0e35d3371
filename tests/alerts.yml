# Tests of the alert rules, for promtool (scripts/book). Each fault begins in minute 10; nothing fires before.
rule_files: [../docs/monitoring/alerts.yml]
tests:
- name: the primary stops
  input_series:
  - {series: 'patroni_primary{scope="main",name="a"}', values: 1x99}
  - {series: 'patroni_standby_leader{scope="main",name="a"}', values: '0x99'}
  - {series: 'patroni_postgres_running{scope="main",name="a"}', values: 1x9 0x99}
  promql_expr_test:
  - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m}
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 20m
    exp_samples:
    - {labels: '{alertname="HathiNoLeader"}', value: 1}
    - {labels: '{alertname="HathiPostgresDown"}', value: 1}
- name: a standby cluster loses its leader
  input_series:
  - {series: 'patroni_primary{scope="main",name="a"}', values: '0x99'}
  - {series: 'patroni_standby_leader{scope="main",name="a"}', values: 1x9 0x99}
  - {series: 'patroni_postgres_running{scope="main",name="a"}', values: 1x99}
  promql_expr_test:
  - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m}
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 20m
    exp_samples:
    - {labels: '{alertname="HathiNoLeader"}', value: 1}
- name: a second primary
  input_series:
  - {series: 'patroni_primary{scope="main",name="a"}', values: 1x99}
  - {series: 'patroni_primary{scope="main",name="b"}', values: 0x9 1x99}
  - {series: 'patroni_postgres_running{scope="main",name="a"}', values: 1x99}
  - {series: 'patroni_postgres_running{scope="main",name="b"}', values: 1x99}
  promql_expr_test:
  - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m}
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 20m
    exp_samples:
    - {labels: '{alertname="HathiTwoPrimaries"}', value: 1}
- name: the DCS is away
  input_series:
  - {series: 'patroni_dcs_last_seen{scope="main",name="a"}', values: 0+60x9 540x99}
  - {series: 'hathi_ttl_seconds{scope="main",name="a"}', values: 30x99}
  promql_expr_test:
  - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m}
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 20m
    exp_samples:
    - {labels: '{alertname="HathiDcsUnreachable"}', value: 1}
- name: an agent is away
  input_series:
  - {series: 'up{job="hathi"}', values: 1x9 0x99}
  promql_expr_test:
  - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m}
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 20m
    exp_samples:
    - {labels: '{alertname="HathiAgentDown"}', value: 1}
- name: a full disk
  input_series:
  - {series: 'hathi_problem{scope="main",name="a",kind="disk_space"}', values: _x10 1x99}
  promql_expr_test:
  - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m}
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 20m
    exp_samples:
    - {labels: '{alertname="HathiProblem"}', value: 1}
- name: a standby of a busy primary stops streaming
  input_series:
  - {series: 'patroni_xlog_location{scope="main",name="a"}', values: 2e9+1e9x99}
  - {series: 'patroni_xlog_replayed_location{scope="main",name="a"}', values: '0x99'}
  - {series: 'patroni_replica{scope="main",name="a"}', values: '0x99'}
  - {series: 'patroni_postgres_streaming{scope="main",name="a"}', values: '0x99'}
  - {series: 'patroni_xlog_replayed_location{scope="main",name="b"}', values: 15e8+1e9x9 11e9x99}
  - {series: 'patroni_replica{scope="main",name="b"}', values: 1x99}
  - {series: 'patroni_postgres_streaming{scope="main",name="b"}', values: 1x9 0x99}
  promql_expr_test:
  - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m}
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 20m
    exp_samples:
    - {labels: '{alertname="HathiNotStreaming"}', value: 1}
    - {labels: '{alertname="HathiStandbyLags"}', value: 1}
- name: the backups of one cluster have stopped
  input_series:
  - {series: 'hathi_backup_age_seconds{scope="main",name="a"}', values: 172230+60x99}
  - {series: 'hathi_backup_max_age_seconds{scope="main",name="a"}', values: 172800x99}
  - {series: 'hathi_backup_age_seconds{scope="weekly",name="a"}', values: 172230+60x99}
  - {series: 'hathi_backup_max_age_seconds{scope="weekly",name="a"}', values: 1209600x99}
  promql_expr_test:
  - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m}
  - expr: count by (alertname, scope) (ALERTS{alertstate="firing"})
    eval_time: 20m
    exp_samples:
    - {labels: '{alertname="HathiBackupTooOld",scope="main"}', value: 1}
- name: backups are not proved, and commits are not archived
  input_series:
  - {series: 'hathi_backup_verified{scope="main",name="a"}', values: 1x9 0x99}
  - {series: 'hathi_backup_verification_age_seconds{scope="old",name="a"}', values: 1295400+60x99}
  - {series: 'hathi_unarchived_age_seconds{scope="main",name="a"}', values: 0+60x99}
  - {series: 'hathi_archive_timeout_seconds{scope="main",name="a"}', values: 60x99}
  promql_expr_test:
  - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m}
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 20m
    exp_samples:
    - {labels: '{alertname="HathiBackupNotVerified"}', value: 2}
    - {labels: '{alertname="HathiCommitsNotArchived"}', value: 1}
- name: the transaction IDs are almost used up
  input_series:
  - {series: 'hathi_wraparound_age{scope="main",name="a",counter="xid"}', values: 1700000000x9 1900000000x99}
  - {series: 'hathi_wraparound_age{scope="main",name="a",counter="multixact"}', values: 1000x99}
  promql_expr_test:
  - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m}
  - expr: count by (alertname, counter) (ALERTS{alertstate="firing"})
    eval_time: 20m
    exp_samples:
    - {labels: '{alertname="HathiWraparound",counter="xid"}', value: 1}
- name: maintenance is not finished
  input_series:
  - {series: 'patroni_is_paused{scope="main",name="a"}', values: 0x9 1x99}
  - {series: 'patroni_pending_restart{scope="main",name="a"}', values: 0x9 1x99}
  promql_expr_test:
  - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m}
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 80m
    exp_samples:
    - {labels: '{alertname="HathiPaused"}', value: 1}
    - {labels: '{alertname="HathiPendingRestart"}', value: 1}
- name: no failure is survived, beside a single node, a switchover and a pause
  input_series:
  - {series: 'hathi_failures_survived{scope="main",name="a"}', values: 1x9 0x99}
  - {series: 'patroni_version{scope="main",name="a"}', values: 40105x99}
  - {series: 'patroni_version{scope="main",name="b"}', values: 40105x99}
  - {series: 'hathi_failures_survived{scope="single",name="a"}', values: '0x99'}
  - {series: 'patroni_version{scope="single",name="a"}', values: 40105x99}
  - {series: 'hathi_failures_survived{scope="switches",name="a"}', values: 1x16 0x2 1x99}
  - {series: 'patroni_version{scope="switches",name="a"}', values: 40105x99}
  - {series: 'patroni_version{scope="switches",name="b"}', values: 40105x99}
  - {series: 'hathi_failures_survived{scope="paused",name="a"}', values: '0x99'}
  - {series: 'patroni_version{scope="paused",name="a"}', values: 40105x99}
  - {series: 'patroni_version{scope="paused",name="b"}', values: 40105x99}
  - {series: 'patroni_is_paused{scope="paused",name="a"}', values: 1x99}
  promql_expr_test:
  - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m}
  - expr: count by (alertname, scope) (ALERTS{alertstate="firing"})
    eval_time: 19m
    exp_samples:
    - {labels: '{alertname="HathiSurvivesNoFailure",scope="main"}', value: 1}
- name: a voter is gone, of three and of five
  input_series:
  - {series: 'hathi_dcs_voters{scope="three",name="a"}', values: 3x99}
  - {series: 'hathi_dcs_voters_answering{scope="three",name="a"}', values: 3x9 2x99}
  - {series: 'hathi_dcs_voters{scope="five",name="a"}', values: 5x99}
  - {series: 'hathi_dcs_voters_answering{scope="five",name="a"}', values: 5x9 4x99}
  promql_expr_test:
  - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m}
  - expr: count by (alertname, scope) (ALERTS{alertstate="firing"})
    eval_time: 20m
    exp_samples:
    - {labels: '{alertname="HathiStoreAtRisk",scope="three"}', value: 1}
