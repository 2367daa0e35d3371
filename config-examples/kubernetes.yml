# One node of a cluster that keeps its state in Kubernetes objects. docker/kubernetes/ has a
# complete StatefulSet, in which most of these settings come from the environment.
# The paths are those of Debian with the package postgresql-15. Save this file as /etc/hathi/main.yml,
# and start the agent as the user postgres:
#
#   hathi /etc/hathi/main.yml
#
# The file has Patroni's format: `patroni FILE` and `hathi FILE` read the same keys.

# The name of the cluster, which is the same on every node. The Kubernetes objects are named after it.
scope: main
# The name of this node. It must be the name of the node's Pod.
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

# The store is the Kubernetes API server.
# If you build hathi yourself, build it with --features kubernetes.
kubernetes:
  # The namespace of the Pods and objects.
  namespace: default
  # The labels that every Pod and object of this cluster has, in addition to <scope_label>: <scope>.
  labels:
    application: patroni
  scope_label: cluster-name
  # Services select Pods by this label. Its value is primary or replica, and follows the leader lock.
  role_label: role
  # leader_label_value: primary
  # follower_label_value: replica
  # standby_leader_label_value: primary
  # If true, Endpoints are used instead of ConfigMaps, and the Service <scope> needs no selector to
  # find the primary. Endpoints are deprecated since Kubernetes 1.33.
  use_endpoints: false
  # The address that the leader writes into its Endpoints. The default is the address of the Pod.
  # pod_ip: 10.0.0.1
  # ports:
  # - {name: postgresql, port: 5432}
  # If true, the agent connects to the API servers directly instead of through their Service, so that
  # the failure of one server has no effect. This needs a ClusterRole that allows `get` on the
  # Endpoints `kubernetes` in the namespace `default`.
  bypass_api_service: false
  # Inside a Pod, the agent uses the service account. Elsewhere it uses $KUBECONFIG, with this context:
  # context: kind-kind

bootstrap:
  # The initial settings of the whole cluster. They are read only once, when the cluster is created.
  # To change them later, use `hathi ctl edit-config`.
  dcs:
    # The leader lock expires if it is not renewed for this many seconds, and a dead primary is then
    # replaced. A busy API server needs a higher value than other stores (see docs/failover.md#shorten-the-lease).
    ttl: 30
    # The agent checks the state of the cluster at least this often, in seconds.
    loop_wait: 10
    # The time limit for one operation on the store, in seconds.
    # loop_wait + 2 * retry_timeout must not be greater than ttl.
    retry_timeout: 10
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
