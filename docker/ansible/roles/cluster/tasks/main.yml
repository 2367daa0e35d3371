---
- name: Look for the file of this node
  ansible.builtin.stat:
    path: "{{ hathi_file }}"
  register: hathi_before

- name: Check the inventory
  ansible.builtin.fail:
    msg: "{{ hathi_mistake | trim }}"
  when: hathi_mistake | default("", true) | trim | length > 0
  vars:
    hathi_network: ^(((25[0-5]|2[0-4]\d|1?\d?\d)\b\.?){4}\b/(3[0-2]|[12]?\d)|[\da-fA-F]*:[\da-fA-F:]+/(12[0-8]|1[01]\d|\d?\d))$
    hathi_mistake: >-
      {% if inventory_hostname not in groups[hathi_group] | default([]) %}
      this host is not in the group {{ hathi_group }}; set hathi_cluster to the name of its group
      {% elif hathi_secret | string | length < 32 %}
      hathi_secret needs at least 32 random characters, as from `openssl rand -hex 16`
      {% elif hathi_clients | reject('match', hathi_network) | list %}
      hathi_clients must be a list of networks such as 10.0.0.0/24
      {% elif hathi_balancer not in ['', 'haproxy', 'pgbouncer', 'none'] %}
      hathi_balancer must be haproxy, pgbouncer or none
      {% elif hathi_is_lost and not hathi_backup %}
      hathi_rebuild needs the repository in hathi_backup
      {% elif hathi_is_lost and hathi_active_hosts != groups[hathi_group] %}
      hathi_rebuild needs all hosts of the group {{ hathi_group }}, because one of the others may still have the cluster
      {% elif hathi_before.stat.islnk | default(false) %}
      {{ hathi_file }} is not from `hathi init`; use only the playbook `update` for this cluster
      {% endif %}

- name: Install hathi
  ansible.builtin.import_tasks: package.yml

- name: Keep Debian from creating a server of its own
  ansible.builtin.lineinfile:
    path: /etc/postgresql-common/createcluster.conf
    regexp: ^create_main_cluster
    line: create_main_cluster = false
    create: true
    mode: "0644"
  when: hathi_is_debian

- name: Install PostgreSQL
  ansible.builtin.package:
    name: >-
      {{ (['postgresql-N'] if hathi_is_debian else ['postgresqlN-server', 'postgresqlN-contrib'])
         | map('replace', 'N', hathi_postgresql_version | string) | list + (['pgbackrest'] if hathi_backup else []) }}
  register: hathi_server

- name: Report a node whose packages check mode has not installed
  ansible.builtin.debug:
    msg: Would write {{ hathi_file }}, and start hathi@{{ hathi_cluster }}
  changed_when: true
  register: hathi_bare
  when: ansible_check_mode and not hathi_before.stat.exists and (hathi_server is changed or hathi_is_installed_now)

- name: Set up the node
  ansible.builtin.import_tasks: node.yml
  when: hathi_bare is skipped

# A host that has failed may be a healthy member under another address, or the replacement of the one that leaves.
- name: Leave the cluster alone without all of its hosts
  ansible.builtin.debug:
    msg: Without {{ groups[hathi_group] | difference(hathi_active_hosts) | join(', ') }}, no setting is changed and no node is removed
  register: hathi_partial
  when: hathi_is_first and hathi_active_hosts != groups[hathi_group]

- name: Set up the cluster
  ansible.builtin.include_tasks: cluster.yml
  when: hathi_is_first and hathi_partial is skipped and (hathi_before.stat.exists or not ansible_check_mode)

- name: Install the balancer
  ansible.builtin.package:
    name: "{{ hathi_balancer }}"
  register: hathi_balancer_package
  when: hathi_balancer not in ["", "none"]

- name: Set up the balancer
  hathi.postgresql.hathi:
    argv: [init]
    options: {cluster: "{{ hathi_cluster }}", balancer: "{{ hathi_balancer }}"}
  when: hathi_balancer | length > 0 and not (ansible_check_mode and (hathi_balancer_package is changed or not hathi_before.stat.exists))

# The string names the members or their balancers, so it needs all of them.
- name: Create the application's database
  hathi.postgresql.hathi:
    argv: [init]
    options: {cluster: "{{ hathi_cluster }}", database: "{{ hathi_database }}"}
  when: hathi_database | length > 0 and hathi_active_hosts == groups[hathi_group] and (hathi_before.stat.exists or not ansible_check_mode)
