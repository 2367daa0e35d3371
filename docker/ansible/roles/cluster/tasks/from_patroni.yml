---
- name: Link Patroni's file
  ansible.builtin.file:
    src: "{{ hathi_patroni_file }}"
    dest: "{{ hathi_file }}"
    state: link
    follow: false

- name: Wait for the standbys before
  hathi.postgresql.hathi:
    cluster: "{{ hathi_cluster }}"
    argv: [wait, all-streaming]
    options: {timeout: "{{ hathi_timeout }}"}
  when: not ansible_check_mode

- name: Replace Patroni
  ansible.builtin.command:
    argv: [/usr/lib/hathi/replace-patroni, "{{ hathi_patroni_service }}"]
  register: hathi_replaced
  changed_when: "'runs hathi now' in hathi_replaced.stderr"
  when: not hathi_has_own_service | default(false)

- name: Wait for the standbys afterwards
  hathi.postgresql.hathi:
    cluster: "{{ hathi_cluster }}"
    argv: [wait, all-streaming]
    options: {timeout: "{{ hathi_timeout }}"}
  when: not ansible_check_mode
