# Backups with your own pgBackRest commands. Install pgbackrest.conf, and add these keys to /etc/hathi/main.local.yml
# on each member. Then reload the agents, and run `hathi ctl restart main --rolling`.
postgresql:
  parameters:
    archive_mode: "on"
    archive_timeout: 60
    archive_command: pgbackrest --stanza=main archive-push %p
  recovery_conf:
    restore_command: pgbackrest --stanza=main archive-get %f "%p"
  create_replica_methods:
  - pgbackrest
  - basebackup
  pgbackrest:
    command: pgbackrest --stanza=main --delta restore
    keep_data: true
    no_params: true
bootstrap:
  pgbackrest:
    command: pgbackrest --stanza=main --type=time --target="{time}" --target-timeline={timeline} restore
    no_params: true
    keep_existing_recovery_conf: true

# Run `pgbackrest --stanza=main stanza-create` on the leader, and then add the schedule:
#backup:
#  command: pgbackrest --stanza=main --type=full backup
#  schedule: "0 2 * * *"

# With `from_standby: true` in that section, a standby that keeps up takes the backups. pgBackRest can do that only if
# its file also names the primary's host. Leave the key out on a standby that is delayed on purpose.
# Do not give pgBackRest --link-all: after a restore each member creates the link pg_wal again.
