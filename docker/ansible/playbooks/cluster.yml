---
- name: Make the clusters of the inventory
  hosts: "{{ hathi_hosts | default('hathi') }}"
  become: true
  roles:
    - hathi.postgresql.cluster
