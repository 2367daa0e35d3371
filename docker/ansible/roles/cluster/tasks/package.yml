---
- name: Look for hathi
  ansible.builtin.stat:
    path: /usr/bin/hathi
    get_checksum: false
  register: hathi_program

# Only the playbook `update` replaces it, on one machine at a time.
- name: Install the package
  when: hathi_is_installed_now
  vars:
    hathi_copy: /var/cache/hathi.{{ 'deb' if hathi_is_debian else 'rpm' }}
  block:
    - name: Read the lists of packages
      ansible.builtin.apt:
        update_cache: true
      check_mode: false
      changed_when: false
      when: hathi_is_debian

    - name: Install it from the repository
      ansible.builtin.package:
        name: hathi
      when: hathi_package | length == 0

    - name: Copy the file
      ansible.builtin.copy:
        src: "{{ hathi_package }}"
        dest: "{{ hathi_copy }}"
        mode: "0644"
      when: hathi_package | length > 0

    - name: Install the file with apt
      ansible.builtin.apt:
        deb: "{{ hathi_copy }}"
      when: hathi_package | length > 0 and hathi_is_debian and not ansible_check_mode

    - name: Install the file with dnf
      ansible.builtin.dnf:
        name: "{{ hathi_copy }}"
        # The files of a release are not signed.
        disable_gpg_check: true
      when: hathi_package | length > 0 and not hathi_is_debian and not ansible_check_mode
