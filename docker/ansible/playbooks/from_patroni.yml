---
- name: Find the leaders
  hosts: "{{ hathi_hosts | default('hathi') }}"
  become: true
  any_errors_fatal: true
  vars:
    hathi_node_file: "{{ hathi_patroni_file }}"
  tasks:
    - name: Examine this machine
      ansible.builtin.import_role:
        name: hathi.postgresql.cluster
        tasks_from: check_patroni

    - name: Sort the machines
      ansible.builtin.group_by:
        key: hathi_{{ 'last' if hathi_leads else 'first' }}
      changed_when: false
      when: hathi_leads is defined

- name: Move one machine after the other, the leaders last
  hosts: hathi_first:hathi_last
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  vars:
    hathi_node_file: "{{ hathi_patroni_file }}"
  tasks:
    - name: Move this machine
      ansible.builtin.import_role:
        name: hathi.postgresql.cluster
        tasks_from: from_patroni
