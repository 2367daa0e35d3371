---
- name: Install hathi
  ansible.builtin.import_tasks: package.yml

- name: Say what check mode cannot check
  ansible.builtin.debug:
    msg: Would install hathi, and move this node. Patroni's file can be checked only when hathi is installed.
  when: ansible_check_mode and hathi_is_installed_now

- name: Check this node
  when: not (ansible_check_mode and hathi_is_installed_now)
  block:
    - name: Check Patroni's file, and find the leader
      ansible.builtin.import_tasks: role.yml

    - name: Read Patroni's service
      ansible.builtin.systemd_service:
        name: "{{ hathi_patroni_service }}"
      register: hathi_patroni

    # A script that starts Patroni may set some too.
    - name: Look for Patroni's variables in files and in its process # noqa: risky-shell-pipe command-instead-of-module
      ansible.builtin.shell:
        cmd: |
          systemctl show --value -p EnvironmentFiles {{ hathi_patroni_service | quote }} | sed 's/ (ignore_errors=[a-z]*)$//' |
            while read -r files; do compgen -G "$files"; done | xargs -rd '\n' grep -l '^\s*PATRONI_'
          grep -qsz ^PATRONI_ /proc/{{ hathi_patroni.status.MainPID | default(0) }}/environ && echo 'its process'
          true
        executable: /bin/bash
      register: hathi_variables
      check_mode: false
      changed_when: false

    # systemd itself tells, so that links and the operator's drop-ins count. The other lines of the file have passwords.
    - name: Look for directories that are read-only for hathi's service
      ansible.builtin.shell:
        cmd: |
          set -eo pipefail
          value() { hathi validate-config -i --print {{ hathi_patroni_file | quote }} | sed -n "/^$1:/,/^[^ ]/s/^  $2: //p" | xargs -r; }
          data=$(value postgresql data_dir) pgpass=$(value postgresql pgpass)
          paths=("$data" "$data/pg_wal" "$data"/pg_tblspc/* "$(value postgresql config_dir)" "$(value log dir)"
            "$(dirname "${pgpass:-$(echo ~postgres)/pgpass}")")
          mapfile -t limits < <(systemctl show hathi@{{ hathi_cluster | quote }} -p ProtectSystem,ProtectHome,ReadWritePaths)
          systemd-run -q --wait --pipe --collect "${limits[@]/#/--property=}" \
            sh -c 'for path; do test ! -e "$path" || test -w "$path" || realpath "$path"; done' sh "${paths[@]}" </dev/null | cat
        executable: /bin/bash
      register: hathi_read_only
      check_mode: false
      changed_when: false

    - name: Look for a file of hathi
      ansible.builtin.stat:
        path: "{{ hathi_file }}"
      register: hathi_before

    - name: Refuse what this playbook cannot move
      ansible.builtin.fail:
        msg: "{{ hathi_mistake | trim }}"
      when: hathi_mistake | default("", true) | trim | length > 0
      vars:
        hathi_mistake: >-
          {% if hathi_patroni.status.LoadState | default('') != 'loaded' %}
          there is no service {{ hathi_patroni_service }}; set hathi_patroni_service
          {% elif 'PATRONI_' in hathi_patroni.status.Environment | default('') or hathi_variables.stdout %}
          Patroni has PATRONI_ variables in {{ hathi_variables.stdout_lines | first | default('its service') }};
          move them into {{ hathi_patroni_file }}, and restart Patroni first
          {% elif hathi_read_only.stdout %}
          hathi's service may not write to {{ hathi_read_only.stdout_lines | join(', ') }};
          add ReadWritePaths with `systemctl edit hathi@{{ hathi_cluster }}`
          {% elif hathi_before.stat.exists and hathi_before.stat.lnk_target | default('') != hathi_patroni_file %}
          {{ hathi_file }} belongs to another cluster; set hathi_cluster to another name
          {% elif hathi_state.pause %}
          the cluster is paused; resume it first
          {% endif %}
