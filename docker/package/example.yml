# A cluster of one node that only this machine can reach, for a first look. `hathi init` makes a real one.
#
#   systemctl start hathi@example
#   hathi ctl -c /etc/hathi/example.yml list
#   runuser -u postgres -- psql -p 5440

scope: example
name: node1

restapi:
  listen: 127.0.0.1:8040
  connect_address: 127.0.0.1:8040
  authentication:
    username: hathi
    # The package writes a random password into this file.
    password_file: /etc/hathi/example.password

raft:
  self_addr: 127.0.0.1:2240
  data_dir: /var/lib/postgresql/hathi-example.raft
  password_file: /etc/hathi/example.password

bootstrap:
  dcs:
    # A short lease (docs/failover.md): a dead primary is replaced after 10 s, and a stall of 4 s costs nothing.
    ttl: 10
    loop_wait: 2
    retry_timeout: 3
  initdb:
  - encoding: UTF8
  - locale: C.UTF-8
  - data-checksums

postgresql:
  listen: 127.0.0.1:5440
  connect_address: 127.0.0.1:5440
  # Change the number if you have another version of PostgreSQL.
  bin_dir: /usr/lib/postgresql/15/bin
  data_dir: /var/lib/postgresql/hathi-example
  pgpass: /var/lib/postgresql/hathi-example.pgpass
  authentication:
    superuser:
      username: postgres
      password_file: /etc/hathi/example.password
    replication:
      username: replicator
      password_file: /etc/hathi/example.password
  parameters:
    unix_socket_directories: /var/run/postgresql
    password_encryption: scram-sha-256
  pg_hba:
  - local all all peer
  - host all all 127.0.0.1/32 scram-sha-256
  - host replication replicator 127.0.0.1/32 scram-sha-256
