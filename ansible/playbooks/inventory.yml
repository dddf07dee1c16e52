---
# Every playbook begins with this play, which contacts no host.
- name: Check the inventory
  hosts: "{{ facts_hosts_pattern }}"
  gather_facts: false
  any_errors_fatal: true
  vars_files: [../roles/facts/vars/main.yml]
  tasks:
    - name: Check the addresses and the groups
      ansible.builtin.include_role:
        name: facts
        tasks_from: inventory
      run_once: true
      when: facts_inventory_checked is undefined
