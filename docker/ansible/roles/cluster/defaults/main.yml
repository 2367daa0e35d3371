---
# The name of the cluster, and the group of the inventory that has its nodes.
hathi_cluster: main
hathi_group: "{{ hathi_cluster }}"
# At least 32 random characters, from a vault. Each cluster derives its own secret from them.
hathi_secret: ""
# The .deb or .rpm file on the machine that runs Ansible. If it is empty, the package comes from your repository.
hathi_package: ""
hathi_postgresql_version: 15

# The networks from which applications may log in. If there are any, they replace postgresql.pg_hba.
hathi_clients: []
# A database, and a role of the same name that owns it. Each host gets their connection string in /etc/hathi/CLUSTER.NAME.url.
hathi_database: ""
# An unused address of the nodes' subnet, or none to remove it. If it is empty, the cluster keeps what it has.
hathi_floating_address: ""
# haproxy or pgbouncer on each node, with port 5000 for writes and 5001 for reads, or none to remove it.
hathi_balancer: ""
# A directory that all nodes share, or s3://BUCKET/PATH.
hathi_backup: ""
# If no host has the cluster, restore it from hathi_backup. The options are those of `hathi init --from-backup`, such as time.
hathi_rebuild: false
hathi_rebuild_options: {}
# PostgreSQL's parameters, and other keys of the dynamic configuration. The value null removes a key.
hathi_parameters: {}
hathi_settings: {}
# The content of /etc/hathi/NAME.local.yml, such as tags, a site, or the login of a store.
hathi_local: {}
# Further options of `hathi init`, such as {postgres-port: 5433, store: etcd3}.
hathi_init_options: {}
# Set this if a callback or another command of the agent uses sudo. It counts from the next start of the service.
hathi_allow_sudo: false

# Seconds for which the standbys may copy their data.
hathi_timeout: 600
# The playbook `update` reboots each machine, or else restarts the agent and PostgreSQL.
hathi_reboot: true
# What the playbook `from_patroni` replaces.
hathi_patroni_file: /etc/patroni/config.yml
hathi_patroni_service: patroni
