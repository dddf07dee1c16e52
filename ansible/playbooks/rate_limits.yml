---
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml
  vars:
    facts_agent_roles: [ratelimit]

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
