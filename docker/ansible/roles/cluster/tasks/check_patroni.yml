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
          {% elif 'PATRONI_' in hathi_patroni.status.Environment | default('') %}
          Patroni's service has PATRONI_ variables; move them into {{ hathi_patroni_file }} first
          {% elif hathi_before.stat.exists and hathi_before.stat.lnk_target | default('') != hathi_patroni_file %}
          {{ hathi_file }} belongs to another cluster; set hathi_cluster to another name
          {% elif hathi_state.pause %}
          the cluster is paused; resume it first
          {% endif %}
