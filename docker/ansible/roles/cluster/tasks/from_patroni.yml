---
- name: Link Patroni's file
  ansible.builtin.file:
    src: "{{ hathi_patroni_file }}"
    dest: "{{ hathi_file }}"
    state: link
    follow: false

- name: Leave the cluster in order
  when: hathi_patroni.status.ActiveState == 'active'
  block:
    - name: Wait for the standbys before
      hathi.postgresql.hathi:
        cluster: "{{ hathi_cluster }}"
        argv: [wait, all-streaming]
        options: {timeout: "{{ hathi_timeout }}"}
      when: not ansible_check_mode

    - name: Find the leader again
      ansible.builtin.import_tasks: role.yml

    - name: Move the primary away
      hathi.postgresql.hathi:
        cluster: "{{ hathi_cluster }}"
        argv: [switchover, --force]
      when: hathi_leads and hathi_state.members | length > 1

- name: Stop Patroni
  ansible.builtin.systemd_service:
    name: "{{ hathi_patroni_service }}"
    state: stopped
    enabled: false

- name: Start hathi
  ansible.builtin.systemd_service:
    name: hathi@{{ hathi_cluster }}
    state: started
    enabled: true
    no_block: true

- name: Wait for the standbys afterwards
  hathi.postgresql.hathi:
    cluster: "{{ hathi_cluster }}"
    argv: [wait, all-streaming]
    options: {timeout: "{{ hathi_timeout }}"}
  when: not ansible_check_mode
