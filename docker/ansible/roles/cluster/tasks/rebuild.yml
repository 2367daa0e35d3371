---
- name: Restore the first node
  hathi.postgresql.hathi:
    argv: [init, --start, --purpose=rebuild]
    options: "{{ hathi_node_options | combine(hathi_new_node_options, hathi_init_options, {'from-backup': hathi_backup}, hathi_rebuild_options) }}"
    secret: "{{ hathi_secret }}"
  register: hathi_restored
  when: hathi_is_first

- name: Tell what was restored, and what was not
  ansible.builtin.debug:
    msg: "{{ hathi_restored.notices + hathi_restored.messages | select('match', 'warning: ') | list }}"
  when: hathi_restored is not skipped

- name: Wait for the restored node
  ansible.builtin.import_tasks: joined.yml
  when: hathi_restored is not skipped

# They could otherwise begin an empty cluster.
- name: Keep the others from starting without it
  ansible.builtin.fail:
    msg: no host of {{ hathi_group }} was restored, so this one has no cluster to join
  when: hathi_active_hosts | map('extract', hostvars, 'hathi_restored') | select('changed') | list | length == 0
