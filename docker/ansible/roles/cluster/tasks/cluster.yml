---
- name: Wait for a leader
  hathi.postgresql.hathi:
    cluster: "{{ hathi_cluster }}"
    argv: [wait, leader]
    options: {timeout: "{{ hathi_timeout }}"}

- name: Check the dynamic configuration
  hathi.postgresql.hathi:
    cluster: "{{ hathi_cluster }}"
    argv: [edit-config, --dry-run]
    settings: "{{ hathi_dynamic }}"
  changed_when: false

- name: List the members
  hathi.postgresql.hathi:
    cluster: "{{ hathi_cluster }}"
    argv: [list]
  register: hathi_list

# The embedded store also knows the nodes that are dead.
- name: List the servers of the store
  hathi.postgresql.hathi:
    cluster: "{{ hathi_cluster }}"
    argv: [dcs, status]
  register: hathi_store
  failed_when: hathi_store.servers is undefined
  when: hathi_init_options.store | default('raft') == 'raft'

- name: Remove a node that has left the inventory
  when: hathi_leaving | length > 0
  vars:
    hathi_pattern: ^\[?({{ hathi_nodes.split(',') | map('regex_escape') | join('|') }})(\]?:[0-9]+)?$
    hathi_leaving: >-
      {{ (hathi_members | selectattr('host', 'defined') | rejectattr('host', 'in', (hathi_nodes | lower).split(',')) | list
          + hathi_store.servers | default([]) | rejectattr('is_witness') | rejectattr('address', 'match', hathi_pattern) | list)
         | map(attribute='name') | unique | list }}
  block:
    - name: Refuse an inventory that is probably wrong
      ansible.builtin.fail:
        msg: the group {{ hathi_group }} lacks {{ hathi_leaving | join(' and ') }}; take out only one node in each run
      when: hathi_leaving | length > 1

    - name: Move the primary away
      hathi.postgresql.hathi:
        cluster: "{{ hathi_cluster }}"
        argv: [switchover, --force]
      when: hathi_leaving == hathi_leaders

    - name: Remove the node
      hathi.postgresql.hathi:
        cluster: "{{ hathi_cluster }}"
        argv: [dcs, remove, --force, "{{ hathi_leaving[0] }}"]

- name: Wait for the standbys
  hathi.postgresql.hathi:
    cluster: "{{ hathi_cluster }}"
    argv: [wait, all-streaming]
    options: {timeout: "{{ hathi_timeout }}"}
  when: not ansible_check_mode

- name: Change the dynamic configuration
  hathi.postgresql.hathi:
    cluster: "{{ hathi_cluster }}"
    argv: [edit-config, --force]
    settings: "{{ hathi_dynamic }}"

- name: Turn backups on
  hathi.postgresql.hathi:
    cluster: "{{ hathi_cluster }}"
    argv: [backup, --force]
    options: {repository: "{{ hathi_backup }}"}
  when: hathi_backup | length > 0 and hathi_before.stat.exists and hathi_node.backup != hathi_backup

- name: Look for parameters that need a restart
  hathi.postgresql.hathi:
    cluster: "{{ hathi_cluster }}"
    argv: [wait, no-pending-restart, --timeout=3]
  register: hathi_pending
  failed_when: false

- name: Restart one server after the other
  hathi.postgresql.hathi:
    cluster: "{{ hathi_cluster }}"
    argv: [restart, "{{ hathi_cluster }}", --rolling, --pending, --switchover, --force]
  register: hathi_restart
  failed_when: "hathi_restart is failed and ': leave --switchover out' not in hathi_restart.msg"
  when: not hathi_pending.ok

# A lowered limit needs a restart of the leader, and so does a single node.
- name: Restart them without a switchover
  hathi.postgresql.hathi:
    cluster: "{{ hathi_cluster }}"
    argv: [restart, "{{ hathi_cluster }}", --rolling, --pending, --force]
  when: not hathi_restart.ok | default(true)
