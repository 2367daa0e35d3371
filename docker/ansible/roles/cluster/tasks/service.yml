---
- name: Read hathi's own service
  ansible.builtin.systemd_service:
    name: hathi@{{ hathi_cluster }}
  register: hathi_service

- name: Note whether that one runs the agent, or Patroni's
  ansible.builtin.set_fact:
    hathi_has_own_service: "{{ hathi_service.status.UnitFileState == 'enabled' or hathi_service.status.ActiveState == 'active' }}"
