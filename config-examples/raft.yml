# One node of a cluster that uses the embedded store, so there is no separate store to install.
# The paths are those of Debian with the package postgresql-15. Copy this file to /etc/hathi/main.yml
# on each machine, change `name`, the addresses and the passwords, and start the agent as root:
#
#   chown postgres /etc/hathi/main.yml && chmod 600 /etc/hathi/main.yml
#   systemctl enable --now --no-block hathi@main
#
# The file has Patroni's format: `patroni FILE` and `hathi FILE` read the same keys.

# The name of the cluster, which is the same on every node. Its keys in the store begin with
# <namespace>/<scope>/.
scope: main
namespace: /service/
# The name of this node. It must be unique in the cluster.
name: node1

restapi:
  # The REST API answers the health checks of load balancers and the commands of `hathi ctl`.
  listen: 0.0.0.0:8008
  # The address at which the other nodes reach the API. Do not use a loopback address.
  connect_address: 10.0.0.1:8008
  # Requests that change something need this login. Use the same one on every node.
  authentication:
    username: hathi
    password: change-me-rest

# The store is embedded in the agents. To survive the loss of one machine, you need three nodes, or two
# nodes and a witness (see witness.yml).
raft:
  # The address at which the other nodes reach this node's store, and the address on which it listens.
  self_addr: 10.0.0.1:2222
  bind_addr: 0.0.0.0:2222
  # List all the other nodes.
  partner_addrs:
  - 10.0.0.2:2222
  - 10.0.0.3:2222
  # The directory of the store. Its disk must honor fsync. Never share the directory with another
  # node, and never copy it to one.
  data_dir: /var/lib/postgresql/hathi-raft
  # Use the same password on all nodes. A node that does not have it is not admitted.
  password: change-me-raft

bootstrap:
  # The initial settings of the whole cluster. They are read only once, when the cluster is created.
  # To change them later, use `hathi ctl edit-config`.
  dcs:
    # The leader lock expires if it is not renewed for this many seconds, and a dead primary is then
    # replaced. With 10, the primary survives if its machine or the store stalls for 4 seconds
    # (see docs/failover.md#shorten-the-lease).
    # As long as any member runs Patroni, 20 is used instead.
    ttl: 10
    # The agent checks the state of the cluster at least this often, in seconds.
    loop_wait: 2
    # The time limit for one operation on the store, in seconds.
    # loop_wait + 2 * retry_timeout must not be greater than ttl.
    retry_timeout: 3
    # Each commit waits for a standby, so a failover loses none. With false, commits are quicker, and a
    # failover may lose the newest.
    synchronous_mode: quorum
    # A standby that is missing more than this many bytes of WAL is not promoted automatically.
    maximum_lag_on_failover: 1048576
    postgresql:
      # Repair a former primary with pg_rewind instead of copying all of its data again.
      use_pg_rewind: true
      # Keep a physical replication slot for each member.
      use_slots: true
      # These parameters must be the same on all members, so a node cannot set its own values.
      parameters:
        max_connections: 100
        max_wal_senders: 10
        max_replication_slots: 10
  # Options for initdb. Each is either a single word, or a name with a value.
  initdb:
  - encoding: UTF8
  - locale: C.UTF-8
  - data-checksums

postgresql:
  listen: 0.0.0.0:5432
  connect_address: 10.0.0.1:5432
  # hathi creates this directory, or takes it over from Patroni. Do not name the one that Debian creates
  # automatically (15/main), because that server has its configuration in another directory.
  data_dir: /var/lib/postgresql/15/hathi
  bin_dir: /usr/lib/postgresql/15/bin
  # The password file that hathi writes for replication.
  pgpass: /var/lib/postgresql/hathi.pgpass
  # These users are created together with the cluster. Use the same ones on every node.
  # To change a password, write the new one into the file of each node and reload each agent, in any
  # order. hathi changes the password in the database once all nodes have the new one.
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
  # PostgreSQL's parameters for this node. Use `parameters_primary` or `parameters_replica` for
  # parameters that apply in only one role.
  parameters:
    unix_socket_directories: /var/run/postgresql
    shared_buffers: 128MB
  # The complete contents of pg_hba.conf. `pg_hba_primary` and `pg_hba_replica` replace these lines
  # while the node has that role.
  pg_hba:
  - local all all peer
  - host replication replicator 10.0.0.0/24 scram-sha-256
  - host all all 10.0.0.0/24 scram-sha-256
  - host all all 127.0.0.1/32 scram-sha-256

# If the agent is killed or frozen, the guard stops PostgreSQL before another node can be promoted.
# With `mode: off` you lose this guarantee.
guard:
  mode: required

tags:
  # If true, this node is never promoted automatically.
  nofailover: false
  # If true, new members prefer to copy their data from this node.
  clonefrom: false
