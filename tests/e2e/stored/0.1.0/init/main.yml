# One node of a cluster, written by `hathi init`. Check a change with `hathi validate-config -i THIS_FILE`.
#
# The passwords below, and the authority of the certificates, are derived from this secret. Keep the line:
# `hathi init --join` asks for the secret on the other nodes, and `hathi renew-certificate` reads it.
# secret: 6315cd3620e4a95d08e8395b711fa068-35dca5

# The name of the cluster, the same on each node.
scope: "main"
# The name of this node, different on each node.
name: "a"

# Health checks for load balancers, and commands of operators.
restapi:
  listen: "127.0.0.1:28008"
  connect_address: "127.0.0.1:28008"
  # Required for requests that change something.
  authentication:
    username: hathi
    password: "3d3f07a03fe9951e0430067bf7f4d78e"
  # The certificate with its key; `hathi renew-certificate THIS_FILE` replaces it.
  certfile: "/tmp/hathi-stored/main.node.pem"
  cafile: "/tmp/hathi-stored/main.ca.crt"

# With a certificate of its own, this node verifies those of the others.
ctl:
  certfile: "/tmp/hathi-stored/main.node.pem"

# The store in which the agents agree on the leader.
raft:
  self_addr: "127.0.0.1:22222"
  partner_addrs: []
  data_dir: "/tmp/hathi-stored/hathi-main.raft"
  password: "250096f6c64521c68054c890abe134b5"
  # After the loss of its disk, this node waits for the others and begins no second cluster.
  initial_cluster_state: existing
  # The members prove themselves by their certificates, or else by the password.
  cacert: "/tmp/hathi-stored/main.ca.crt"
  cert: "/tmp/hathi-stored/main.node.pem"

# Read once, when the cluster is created. Later, change the settings below dcs with `hathi ctl edit-config`.
bootstrap:
  dcs:
    # Seconds after which a dead primary is replaced at the latest.
    ttl: 30
    loop_wait: 10
    retry_timeout: 10
    # The leader adjusts synchronous_node_count when nodes join or leave, unless you set another value.
    automatic_node_count: 1
    postgresql:
      # Repairs a former leader instead of copying it again.
      use_pg_rewind: true
      # Who may log in, besides the members.
      pg_hba:
      - local all all peer
  # The agent removes this file when the cluster has data. A node that boots without its volume then creates no empty one.
  permit_file: "/tmp/hathi-stored/hathi-main_cluster.create"
  initdb:
  - encoding: UTF8
  - locale: C.UTF-8
  - data-checksums
  - auth: scram-sha-256

postgresql:
  listen: "127.0.0.1:25432"
  connect_address: "127.0.0.1:25432"
  data_dir: "/tmp/hathi-stored/hathi-main"
  bin_dir: "/usr/lib/postgresql/15/bin"
  pgpass: "/tmp/hathi-stored/hathi-main.pgpass"
  # These users are created with the cluster.
  authentication:
    superuser:
      username: postgres
      password: "82dd6d1864f6391789608b9fe174f6bb"
      sslmode: verify-ca
      sslrootcert: "/tmp/hathi-stored/main.ca.crt"
    replication:
      username: replicator
      password: "922c1ae6ed5fcd3af541ea149e7317ed"
      sslmode: verify-ca
      sslrootcert: "/tmp/hathi-stored/main.ca.crt"
    rewind:
      username: rewind_user
      password: "8936ceef7ac737daff943c6c74fb45e2"
      sslmode: verify-ca
      sslrootcert: "/tmp/hathi-stored/main.ca.crt"
  parameters:
    unix_socket_directories: "/tmp/hathi-stored"
    password_encryption: scram-sha-256
    ssl: "on"
    ssl_cert_file: "/tmp/hathi-stored/main.node.pem"
    ssl_key_file: "/tmp/hathi-stored/main.node.pem"
  # The first lines of pg_hba.conf. The agent writes them for each member, also for one that joins later.
  pg_hba_members:
  - hostssl replication replicator {address} scram-sha-256
  - hostssl all all {address} scram-sha-256
