---
# The other lines have passwords.
- name: Check the file, and read the name of this node
  ansible.builtin.shell:
    cmd: set -o pipefail; hathi validate-config -i --print {{ hathi_node_file | default(hathi_file) | quote }} | grep -E '^(name|raft):'
    executable: /bin/bash
  register: hathi_printed
  check_mode: false
  changed_when: false

- name: Refuse Patroni's Raft store
  ansible.builtin.fail:
    msg: with Patroni's Raft store all nodes move during one pause; follow docs/patroni.md#move-from-patronis-raft
  when: hathi_node_file is defined and 'raft' in hathi_printed.stdout | from_yaml

- name: List the members
  ansible.builtin.command:
    argv: [hathi, ctl, -c, "{{ hathi_node_file | default(hathi_file) }}", list, --json]
  register: hathi_listed
  check_mode: false
  changed_when: false

- name: Note whether this node leads
  ansible.builtin.set_fact:
    hathi_leads: "{{ (hathi_printed.stdout | from_yaml).name | string in hathi_names | list }}"
    hathi_state: "{{ hathi_document }}"
  vars:
    hathi_document: "{{ (hathi_listed.stdout | from_json).clusters[0] }}"
    hathi_names: "{{ hathi_document.members | selectattr('role', 'search', 'leader') | map(attribute='name') | list }}"
