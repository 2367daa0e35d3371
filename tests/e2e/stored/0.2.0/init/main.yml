# One node of a cluster, written by `hathi init`. hathi changes this file. Put your own keys beside it, into a file
# with the ending .local.yml in place of .yml, and check both with `hathi validate-config -i THIS_FILE`.
#
# The passwords below, and the authority of the certificates, are derived from this secret. Keep the line:
# `hathi init --join` asks for the secret on the other nodes, and `hathi renew-certificate` reads it.
# secret: 10aa285ddd0c09633be78991e22f0df5-5521ce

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
    password: "372075394d8b791f2e7904af285786b4"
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
  password: "97c80cf88bb35d653cd75856f9f494ca"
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
      password: "8d86fe0c5a54d8bc181ccd9b83c7daf9"
      sslmode: verify-ca
      sslrootcert: "/tmp/hathi-stored/main.ca.crt"
    replication:
      username: replicator
      password: "27b1b0d3807d75dfbaeb236e063142d7"
      sslmode: verify-ca
      sslrootcert: "/tmp/hathi-stored/main.ca.crt"
    rewind:
      username: rewind_user
      password: "bd45273c4402136d31f31f59914adb65"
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
