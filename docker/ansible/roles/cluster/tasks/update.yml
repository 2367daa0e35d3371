---
- name: Check the clusters before
  ansible.builtin.import_tasks: healthy.yml

- name: Find the leader again
  ansible.builtin.import_tasks: role.yml

- name: Move the primary away
  hathi.postgresql.hathi:
    cluster: "{{ hathi_cluster }}"
    argv: [switchover, --force]
  when: hathi_leads and hathi_state.members | length > 1

- name: Update hathi
  ansible.builtin.import_tasks: package.yml
  vars:
    hathi_is_update: true

- name: Update all packages # noqa: package-latest
  ansible.builtin.package:
    name: "*"
    state: latest

- name: Reboot
  ansible.builtin.reboot:
    # A container keeps the boot ID of its host.
    boot_time_command: systemctl show --property UserspaceTimestamp
  when: hathi_reboot | bool

- name: Find the service
  ansible.builtin.import_tasks: service.yml

- name: Restart the agent and PostgreSQL
  ansible.builtin.systemd_service:
    name: "{{ 'hathi@' ~ hathi_cluster if hathi_has_own_service else hathi_patroni_service }}"
    state: restarted
  when: not hathi_reboot | bool

- name: Check the clusters afterwards
  ansible.builtin.import_tasks: healthy.yml
