# The file of a witness, which provides the third vote for a cluster of two PostgreSQL machines.
# A witness joins a cluster that is already running, and is started with `hathi witness FILE`.
# `hathi init --join MEMBER --witness` writes such a file for you. See docs/members.md.

scope: main                           # the name of the cluster
name: witness
raft:
  self_addr: 10.0.0.3:2222
  partner_addrs: [10.0.0.1:2222, 10.0.0.2:2222]
  initial_cluster_state: existing     # a witness never creates a new store
  data_dir: /var/lib/hathi-witness/main
  password: change-me-1               # the same as raft.password on the other nodes
