---
- name: Copy the package to the host
  ansible.builtin.import_tasks: copy.yml

- name: Simulate the installation
  ansible.builtin.apt:
    deb: "{{ install_file }}"
    allow_downgrade: true
  check_mode: true
  changed_when: false
  when: not ansible_check_mode

- name: Find the packages of earlier upgrades
  ansible.builtin.find:
    paths: "{{ install_directory }}"
    patterns: rocinante_*.deb
  register: install_packages

# If the new version is installed already, it is not known which of the others the node runs.
- name: Remove all packages except the new one and the one for a rollback
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: "{{ install_packages.files | map(attribute='path') | reject('in', [install_file, install_previous_file]) | list }}"
  when: install_before != install_new_version

- name: Warn if a failed upgrade cannot be reverted
  ansible.builtin.debug:
    msg: >-
      WARNING: {{ inventory_hostname }} does not have {{ install_previous_file }}, so {{ install_before }} cannot be reinstalled
      automatically if {{ install_new_version }} does not start.
  when: install_before != install_new_version and install_previous_file not in install_packages.files | map(attribute='path')
