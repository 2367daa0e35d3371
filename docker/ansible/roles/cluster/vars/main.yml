---
hathi_file: /etc/hathi/{{ hathi_cluster }}.yml
hathi_is_debian: "{{ ansible_facts.os_family == 'Debian' }}"
hathi_is_installed_now: "{{ not hathi_program.stat.exists or hathi_is_update | default(false) }}"
hathi_bin_dir: "{{ '/usr/lib/postgresql/' if hathi_is_debian else '/usr/pgsql-' }}{{ hathi_postgresql_version }}/bin"
# From the inventory alone, so that a host that is down or outside of --limit stays a node.
hathi_nodes: >-
  {% for host in groups[hathi_group] -%}
  {{ hostvars[host].hathi_address | default(hostvars[host].ansible_host) | default(host) }}{{ '' if loop.last else ',' }}{% endfor %}
hathi_own_address: "{{ hathi_nodes.split(',')[groups[hathi_group].index(inventory_hostname)] }}"
hathi_active_hosts: "{{ groups[hathi_group] | select('in', ansible_play_hosts) | list }}"
hathi_old_hosts: >-
  {{ hathi_active_hosts | map('extract', hostvars) | selectattr('hathi_before.stat.exists')
     | map(attribute='inventory_hostname') | list }}
# One host of each cluster does the work for all. run_once would choose one for the whole play.
hathi_is_first: "{{ inventory_hostname == (hathi_old_hosts + hathi_active_hosts) | first }}"
hathi_is_lost: "{{ hathi_rebuild | bool and not hathi_old_hosts }}"

hathi_node_options:
  cluster: "{{ hathi_cluster }}"
  address: "{{ hathi_own_address }}"
  nodes: "{{ hathi_nodes if ',' in hathi_nodes else '' }}"
  floating-address: "{{ hathi_floating_address }}"
hathi_new_node_options:
  name: "{{ inventory_hostname }}"
  bin-dir: "{{ hathi_bin_dir }}"
  backup: "{{ '' if hathi_old_hosts else hathi_backup }}"
hathi_rule: "{{ 'hostssl' if hathi_init_options.tls | default(true) | bool else 'host' }} all all \\1 scram-sha-256"
hathi_rules: "{{ ['local all all peer'] + hathi_clients | map('regex_replace', '^(.+)$', hathi_rule) | list }}"
hathi_dynamic: >-
  {{ {'postgresql': {}} | combine({'postgresql': {'pg_hba': hathi_rules}} if hathi_clients else {},
     {'postgresql': {'parameters': hathi_parameters}} if hathi_parameters else {}, hathi_settings, recursive=true) }}

hathi_members: "{{ hathi_list.clusters[0].members }}"
hathi_leaders: "{{ hathi_members | selectattr('role', 'search', 'leader') | map(attribute='name') | list }}"
