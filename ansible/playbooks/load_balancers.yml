---
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml
  vars:
    facts_agent_roles: [balancer]
    summary_groups: ["{{ facts_group_prefix }}load_balancers"]
    summary_catch_up: When they are back, run load_balancers.yml.

- name: Deploy the HAProxy stick table agent
  hosts: "{{ agent_group | default(facts_group_prefix ~ 'load_balancers') }}"
  become: true
  gather_facts: false
  vars_files: [../roles/facts/vars/main.yml]
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - balancer
