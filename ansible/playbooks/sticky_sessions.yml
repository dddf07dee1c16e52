---
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml
  vars:
    facts_agent_roles: [affinity]
    summary_groups: ["{{ facts_group_prefix }}sticky_sessions"]
    summary_catch_up: When they are back, run sticky_sessions.yml.

- name: Deploy the affinity agent
  hosts: "{{ agent_group | default(facts_group_prefix ~ 'sticky_sessions') }}"
  become: true
  gather_facts: false
  vars_files: [../roles/facts/vars/main.yml]
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - affinity
