# One node of a cluster with the embedded raft store: there is no DCS to install.
# Paths are those of Debian with the package postgresql-15. Copy it to each machine, change `name`
# and the addresses, and start as the user postgres:
#
#   sudo -u postgres hathi /etc/hathi/raft.yml
#
# It is Patroni's format: `patroni FILE` and `hathi FILE` read the same keys.

# The name of the cluster, the same on every node. Keys in the DCS begin with <namespace>/<scope>/.
scope: main
namespace: /service/
# The name of this node; unique in the cluster.
name: node1

restapi:
  # The REST API: health checks for load balancers, and commands of operators.
  listen: 0.0.0.0:8008
  # The address at which the other nodes reach it. Not a loopback address.
  connect_address: 10.0.0.1:8008
  # Required for requests that change something. Use the same on every node.
  authentication:
    username: hathi
    password: change-me-rest

# The DCS: a store inside the agents. Three nodes, or two and a witness (`hathi witness FILE` with only
# `scope` and this section), survive the loss of one.
raft:
  # The address at which the other nodes reach this node's store, and the one at which it listens.
  self_addr: 10.0.0.1:2222
  bind_addr: 0.0.0.0:2222
  # All the other nodes.
  partner_addrs:
  - 10.0.0.2:2222
  - 10.0.0.3:2222
  # The directory of the store. On a disk that syncs; never shared, never copied to another node.
  data_dir: /var/lib/postgresql/hathi-raft
  # The same on all nodes: a node without this password is not admitted.
  password: change-me-raft

bootstrap:
  # The cluster's first dynamic configuration. Read once, when the cluster is created; change it
  # later with: hathi ctl -c THIS_FILE edit-config
  dcs:
    # Seconds after which the leader lock expires without a renewal. A dead primary is replaced after
    # that time. With 10 a primary survives stalls of 4 s of its machine or the DCS (docs/short-lease.md).
    # While a member runs Patroni, 20 are in force.
    ttl: 10
    # Longest time in seconds between two cycles of the HA loop, when nothing happens.
    loop_wait: 2
    # Time limit of one operation on the DCS, in seconds. loop_wait + 2 * retry_timeout <= ttl.
    retry_timeout: 3
    # The most WAL, in bytes, that a replica may lack and still be promoted automatically.
    maximum_lag_on_failover: 1048576
    postgresql:
      # Repairs a former leader with pg_rewind instead of copying it again.
      use_pg_rewind: true
      # One physical slot for each member.
      use_slots: true
      # These must be equal in the whole cluster, and can only be set here.
      parameters:
        max_connections: 100
        max_wal_senders: 10
        max_replication_slots: 10
  # Options of initdb: a word, or a name and its value.
  initdb:
  - encoding: UTF8
  - locale: C.UTF-8
  - data-checksums

postgresql:
  listen: 0.0.0.0:5432
  connect_address: 10.0.0.1:5432
  # Created by hathi, or taken over from a node that ran Patroni. Not the cluster that Debian creates
  # by itself (15/main), because its configuration is in another directory.
  data_dir: /var/lib/postgresql/15/hathi
  bin_dir: /usr/lib/postgresql/15/bin
  # The password file that hathi writes for replication.
  pgpass: /var/lib/postgresql/hathi.pgpass
  # These users are created with the cluster. Use the same on every node.
  # To change a password, write the new one into the file of each node, and reload each agent, in any order.
  # hathi changes it in the database when all nodes have it.
  authentication:
    superuser:
      username: postgres
      password: change-me-super
    replication:
      username: replicator
      password: change-me-repl
    rewind:
      username: rewind_user
      password: change-me-rewind
  # Parameters of this node. `parameters_primary` and `parameters_replica` have those of one role, and
  # `pg_hba_primary` and `pg_hba_replica` replace the lines below.
  parameters:
    unix_socket_directories: /var/run/postgresql
    shared_buffers: 128MB
  # The complete pg_hba.conf.
  pg_hba:
  - local all all peer
  - host replication replicator 10.0.0.0/24 scram-sha-256
  - host all all 10.0.0.0/24 scram-sha-256
  - host all all 127.0.0.1/32 scram-sha-256

# The guard stops PostgreSQL if the agent is killed or frozen, before another node may be promoted.
# With `off` there is no such guarantee.
guard:
  mode: required

tags:
  # true: this node is never promoted automatically.
  nofailover: false
  # true: new members are preferably copied from this node.
  clonefrom: false
