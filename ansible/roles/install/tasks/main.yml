---
- name: Compare the package with the installed version
  ansible.builtin.import_tasks: versions.yml

- name: Verify that the installed version matches the package
  ansible.builtin.assert:
    that:
      - not install_is_present or install_version == install_new_version or install_is_unused
    fail_msg: >-
      {{ inventory_hostname }} has {{ install_version }}, and {{ install_label }} is {{ install_new_version }}, which is
      {{ install_is_older | ternary(install_hint_older, install_hint_newer) }}
    quiet: true
  vars:
    install_hint_older: "older: set rocinante_package in the inventory to the package that the nodes run"
    install_hint_newer: "newer: ansible-playbook playbooks/upgrade.yml replaces it, one node at a time"

- name: Copy the package to the host
  ansible.builtin.import_tasks: copy.yml
  when: install_is_other

- name: Install the package
  ansible.builtin.import_tasks: package.yml
  when: install_is_other

- name: Hold upgrades
  ansible.builtin.include_tasks: hold.yml
  when: install_hold | bool
