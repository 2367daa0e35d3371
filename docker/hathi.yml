# The common configuration of all nodes of the compose files. The name, the addresses, the passwords and
# the DCS come from the environment (docker/compose.*.yml). Mount another file over
# /etc/hathi/main.yml to change more.
scope: main
restapi:
  listen: 0.0.0.0:8008
bootstrap:
  dcs:
    # A primary survives stalls of 4 s (docs/failover.md#shorten-the-lease). On Consul 20 s are in force.
    ttl: 10
    loop_wait: 2
    retry_timeout: 3
    maximum_lag_on_failover: 1048576
    postgresql:
      use_pg_rewind: true
      use_slots: true
      parameters:
        max_connections: 100
        max_wal_senders: 10
        max_replication_slots: 10
  initdb:
  - encoding: UTF8
  - locale: C.UTF-8
  - data-checksums
postgresql:
  listen: 0.0.0.0:5432
  data_dir: /var/lib/postgresql/data
  pgpass: /var/lib/postgresql/pgpass
  parameters:
    unix_socket_directories: /var/run/postgresql
  pg_hba:
  - local all all peer
  # Only the network of the containers.
  - host replication replicator samenet scram-sha-256
  - host all all samenet scram-sha-256
  - host all all 127.0.0.1/32 scram-sha-256
