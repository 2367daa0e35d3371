---
- name: Wait until a new node is a member
  hathi.postgresql.hathi:
    cluster: "{{ hathi_cluster }}"
    argv: [list]
    options: {time-limit: 2}
  register: hathi_joined
  until: >-
    hathi_joined.clusters[0].members | default([]) | selectattr('state', 'in', ['running', 'streaming'])
    | selectattr('host', 'eq', hathi_own_address | lower) | list | length > 0
  retries: "{{ hathi_timeout | int // 5 }}"
  when: not ansible_check_mode
