# Backups with WAL-G. This file follows WAL-G's documentation, and has not been tested.
# /etc/wal-g.sh is a script of yours that sets the variables for the storage, and ends with: exec wal-g "$@"
# On each member, install jq and the script wal-g-restore, and add these keys to /etc/hathi/main.local.yml.
# Then reload the agents, and run `hathi ctl restart main --rolling`.
postgresql:
  parameters:
    archive_mode: "on"
    archive_timeout: 60
    archive_command: /etc/wal-g.sh wal-push %p
  recovery_conf:
    restore_command: /etc/wal-g.sh wal-fetch %f %p
  create_replica_methods:
  - wal_g
  - basebackup
  wal_g:
    command: /etc/wal-g.sh backup-fetch /var/lib/postgresql/hathi-main LATEST
    no_params: true
bootstrap:
  wal_g:
    command: /usr/local/bin/wal-g-restore "{time}" {backup}
    no_params: true
backup:
  command: /etc/wal-g.sh backup-push /var/lib/postgresql/hathi-main
  schedule: "0 2 * * *"
  from_standby: true
