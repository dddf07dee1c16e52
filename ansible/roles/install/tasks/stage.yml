---
- name: Announce the effects on the users of a proxy
  ansible.builtin.include_role:
    name: agent
    tasks_from: announce
  when: install_before not in ['', install_new_version]

- name: Copy the package to the host
  ansible.builtin.import_tasks: copy.yml

- name: Simulate the installation
  ansible.builtin.apt:
    deb: "{{ install_file }}"
    allow_downgrade: true
  check_mode: true
  changed_when: false
  when: not ansible_check_mode

- name: Check the configuration files with an older package
  ansible.builtin.command:
    argv:
      - sh
      - -c
      - "{{ lookup('ansible.builtin.file', 'check_older_release.sh') }}"
      - sh
      - "{{ install_file }}"
    expand_argument_vars: false
  register: install_older_check
  changed_when: false
  failed_when: false
  when: install_is_older and not ansible_check_mode

- name: Verify that the older package accepts the configuration files
  ansible.builtin.fail:
    msg: >-
      No node or agent was stopped. The configuration of {{ inventory_hostname }} did not pass the check with {{ install_new_version }}:
      {{ install_older_check.stderr }}. Remove the settings that only {{ install_version }} knows, then run this again.
  when: install_older_check.rc | default(0) != 0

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
