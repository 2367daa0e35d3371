---
- name: Write the operator's keys
  ansible.builtin.copy:
    content: "# Ansible writes this file, from hathi_local.\n{{ hathi_local | to_nice_yaml(indent=2) }}"
    dest: /etc/hathi/{{ hathi_cluster }}.local.yml
    owner: root
    group: postgres
    mode: "0640"
    backup: true
    # For a new node, `hathi init` checks the file.
    validate: >-
      sh -ec '[ -e "$1" ] || exit 0; d=$(mktemp -dp /tmp); trap "rm -r $d" EXIT; chmod 711 $d; ln -s "$1" $d/new.yml;
      install -g postgres -m 640 "$0" $d/new.local.yml; hathi validate-config -i $d/new.yml' %s {{ hathi_file | quote }}
  diff: false
  register: hathi_local_file

- name: Reload the agent # noqa: no-handler
  ansible.builtin.systemd_service:
    name: hathi@{{ hathi_cluster }}
    state: reloaded
  when: hathi_local_file is changed and hathi_before.stat.exists

- name: Restrict the service
  ansible.builtin.copy:
    src: no-sudo.conf
    dest: /etc/systemd/system/hathi@{{ hathi_cluster }}.service.d/
    mode: "0644"
  register: hathi_restricted
  when: not hathi_allow_sudo | bool

- name: Allow sudo
  ansible.builtin.file:
    path: /etc/systemd/system/hathi@{{ hathi_cluster }}.service.d/no-sudo.conf
    state: absent
  register: hathi_unrestricted
  when: hathi_allow_sudo | bool

- name: Reload systemd # noqa: no-handler
  ansible.builtin.systemd_service:
    daemon_reload: true
  when: hathi_restricted is changed or hathi_unrestricted is changed

# A new node copies the file of an old one, so the old ones come first.
- name: Change an old node
  hathi.postgresql.hathi:
    argv: [init, --start]
    options: "{{ hathi_node_options | combine(hathi_init_options) }}"
    secret: "{{ hathi_secret }}"
  register: hathi_node
  when: hathi_before.stat.exists

- name: Rebuild a lost cluster
  ansible.builtin.import_tasks: rebuild.yml
  when: hathi_is_lost

- name: Make a new node
  hathi.postgresql.hathi:
    argv: [init, --start]
    options: "{{ hathi_node_options | combine(hathi_new_node_options, hathi_init_options) }}"
    secret: "{{ hathi_secret }}"
  when: not hathi_before.stat.exists and hathi_restored is skipped

- name: Wait for a new node
  ansible.builtin.import_tasks: joined.yml
  when: not hathi_before.stat.exists
