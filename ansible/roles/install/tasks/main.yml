---
- name: Compare the package with the installed version
  ansible.builtin.import_tasks: versions.yml
  vars:
    install_keeps_version: true

- name: Verify that the installed version matches the package
  ansible.builtin.fail:
    msg: >-
      {{ inventory_hostname }} has {{ install_version }}, and {{ install_label }} is {{ install_new_version }}, which is
      {{ install_is_older | ternary(install_hint_older, install_hint_newer) }}
  when: install_is_present and install_version != install_new_version and not install_is_unused
  vars:
    install_hint_older: "older: set rocinante_package in the inventory to the package that the nodes run"
    install_hint_newer: "newer: ansible-playbook playbooks/upgrade.yml replaces it, one node at a time"

- name: Install the package
  ansible.builtin.include_tasks: first.yml
  when: install_is_other
