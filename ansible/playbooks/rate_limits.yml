---
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml
  vars:
    facts_agent_roles: [ratelimit]
    summary_groups: ["{{ facts_group_prefix }}rate_limits"]
    summary_catch_up: When they are back, run rate_limits.yml.

- name: Deploy the global rate limit agent
  hosts: "{{ agent_group | default(facts_group_prefix ~ 'rate_limits') }}"
  become: true
  gather_facts: false
  vars_files: [../roles/facts/vars/main.yml]
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - ratelimit
