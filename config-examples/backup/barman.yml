# Backups on a host that runs Barman. Replace 10.0.0.1 with each member's own address, here and in barman-restore.
#
# 1. Install barman.conf on the backup host.
# 2. On each member's machine, install barman-cli, jq and the script barman-restore. Set up SSH keys, so that postgres
#    can log in to the backup host, and barman to this machine.
# 3. Add these keys to /etc/hathi/main.local.yml, reload the agents, and run `hathi ctl restart main --rolling`.
# 4. On the backup host, run `barman switch-wal --force --archive main`. Backups fail until `barman check main` succeeds.
# 5. Take a backup with `hathi ctl backup`.
#
# `barman list-backups main` lists the names for `hathi ctl restore --backup`.
# patroni_barman also works as a command, and needs pg-backup-api on the backup host.
postgresql:
  parameters:
    archive_mode: "on"
    archive_timeout: 60
    archive_command: barman-wal-archive backup-host main %p
  recovery_conf:
    restore_command: barman-wal-restore backup-host main %f %p
  create_replica_methods:
  - barman
  - basebackup
  barman:
    command: >-
      ssh barman@backup-host "barman recover --get-wal --remote-ssh-command 'ssh postgres@10.0.0.1'
      main latest /var/lib/postgresql/hathi-main"
    no_params: true
bootstrap:
  barman:
    command: /usr/local/bin/barman-restore "{time}" {backup}
    no_params: true
backup:
  command: ssh barman@backup-host barman backup --wait main
  schedule: "0 2 * * *"
