---
# Retired hosts, or whole datacenters:  ansible-playbook playbooks/uninstall.yml -e uninstall_confirm=dc1d,dc2
# Data and backups are kept unless -e uninstall_data=true and -e uninstall_backups=true are set.
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml
  vars:
    summary_groups: []
    summary_next_step: Remove the uninstalled hosts from the inventory, and run site.yml.

- name: Select the hosts
  hosts: all
  gather_facts: false
  vars_files: [../roles/facts/vars/main.yml]
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Resolve the confirmed names
      ansible.builtin.import_role:
        name: uninstall
        tasks_from: select

- name: Check all hosts, then uninstall
  hosts: uninstall_targets
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - uninstall
