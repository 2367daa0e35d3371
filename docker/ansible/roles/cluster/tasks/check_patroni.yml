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

    - name: Look for a file of hathi
      ansible.builtin.stat:
        path: "{{ hathi_file }}"
      register: hathi_before

    - name: Refuse the name of another cluster
      ansible.builtin.fail:
        msg: "{{ hathi_file }} belongs to another cluster; set hathi_cluster to another name"
      when: hathi_before.stat.exists and hathi_before.stat.lnk_target | default('') != hathi_patroni_file

    - name: Find the service
      ansible.builtin.import_tasks: service.yml

    - name: Check Patroni's service
      ansible.builtin.command:
        argv: [/usr/lib/hathi/replace-patroni, --check, "{{ hathi_patroni_service }}"]
      check_mode: false
      changed_when: false
      when: not hathi_has_own_service
