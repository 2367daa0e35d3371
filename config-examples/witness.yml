# `hathi witness FILE`: the third vote for two machines with PostgreSQL. It joins a cluster that runs.
# `hathi init --join MEMBER --witness` writes such a file; docs/nodes.md says more.

scope: main                           # the cluster
name: witness
raft:
  self_addr: 10.0.0.3:2222
  partner_addrs: [10.0.0.1:2222, 10.0.0.2:2222]
  initial_cluster_state: existing     # it never begins a store
  data_dir: /var/lib/hathi-witness/main
  password: change-me-1               # raft.password of the other nodes
