---
- name: Wait until all clusters of this machine are healthy
  hathi.postgresql.hathi:
    argv: [ctl, clusters]
  environment:
    # Root's patronictl.yaml would name a store in place of the machine.
    XDG_CONFIG_HOME: /nonexistent
  register: hathi_health
  until: hathi_health is succeeded
  retries: "{{ hathi_timeout | int // 5 }}"
