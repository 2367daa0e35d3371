# One node of a cluster that keeps its state in the objects of Kubernetes. docker/kubernetes/ has a
# complete StatefulSet, in which most of these settings come from the environment.
# Paths are those of Debian with the package postgresql-15. `name` is the name of the node's Pod. Start
# as the user postgres:
#
#   sudo -u postgres hathi /etc/hathi/kubernetes.yml
#
# It is Patroni's format: `patroni FILE` and `hathi FILE` read the same keys.

# The name of the cluster, the same on every node; the objects are named after it.
scope: main
# The name of this node: that of its Pod.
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

# The DCS: objects of Kubernetes. Needs a hathi built with: --features kubernetes
kubernetes:
  # The namespace of the Pods and objects.
  namespace: default
  # The labels of every Pod and object of this cluster, besides <scope_label>: <scope>.
  labels:
    application: patroni
  scope_label: cluster-name
  # The label of the Pods by which Services select: primary or replica. It follows the leader lock.
  role_label: role
  # leader_label_value: primary
  # follower_label_value: replica
  # standby_leader_label_value: primary
  # true: Endpoints instead of ConfigMaps. The Service <scope> then needs no selector to find the primary.
  # Endpoints are deprecated since Kubernetes 1.33.
  use_endpoints: false
  # The address in the leader's Endpoints; by default that of the Pod.
  # pod_ip: 10.0.0.1
  # ports:
  # - {name: postgresql, port: 5432}
  # true: connects to the API servers directly, not through their Service, so that the failure of one
  # has no effect. Needs a ClusterRole: get on endpoints kubernetes in namespace default.
  bypass_api_service: false
  # In a Pod the files of the service account are used. Elsewhere $KUBECONFIG is, with this context:
  # context: kind-kind

bootstrap:
  # The cluster's first dynamic configuration. Read once, when the cluster is created; change it
  # later with: hathi ctl -c THIS_FILE edit-config
  dcs:
    # Seconds after which the leader lock expires without a renewal. A dead primary is replaced after
    # that time. A busy API server needs more than other stores (docs/short-lease.md).
    ttl: 30
    # Longest time in seconds between two cycles of the HA loop, when nothing happens.
    loop_wait: 10
    # Time limit of one operation on the DCS, in seconds. loop_wait + 2 * retry_timeout <= ttl.
    retry_timeout: 10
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
