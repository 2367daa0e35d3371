# One node of a cluster that keeps its state in Redis.
# Paths are those of Debian with the package postgresql-15. Copy it to each machine, change `name`
# and the addresses, and start as the user postgres:
#
#   sudo -u postgres hathi /etc/hathi/redis.yml
#
# It is Patroni's format, except for the section `redis`, which only hathi supports.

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

# The DCS: Redis, 7.0 or later. Needs a hathi built with: --features redis
# Redis may lose writes that it acknowledged. Read docs/stores.md first, and use another DCS if you can.
redis:
  # One server, with: appendonly yes, appendfsync always, maxmemory-policy noeviction.
  host: 10.0.0.11:6379
  # Or a server with replicas. List all of them; the agent finds the writable one, also after a
  # promotion. `replicas` is the number of replicas that must have a write before it counts. By default
  # they are a majority, together with the writable server.
  # hosts: [10.0.0.11:6379, 10.0.0.12:6379, 10.0.0.13:6379]
  # replicas: 1
  # Or Sentinel names the writable server. At least half of the servers that it knows must have a write.
  # sentinels: [10.0.0.11:26379, 10.0.0.12:26379, 10.0.0.13:26379]
  # sentinel_master: mymaster
  # sentinel_password: change-me-sentinel
  # password: change-me-redis
  # With TLS:
  # use_ssl: true
  # cacert: /etc/redis/ca.pem
  # cert: /etc/redis/client.pem
  # key: /etc/redis/client.key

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
