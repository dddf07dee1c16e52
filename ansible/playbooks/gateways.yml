---
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml
  vars:
    facts_agent_roles: [gateway]
    summary_groups: ["{{ facts_group_prefix }}gateways"]
    summary_catch_up: When they are back, run gateways.yml.

- name: Find the active gateways
  hosts: "{{ agent_group | default(facts_group_prefix ~ 'gateways') }}"
  become: true
  gather_facts: false
  vars_files: [../roles/facts/vars/main.yml]
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Inspect the host
      ansible.builtin.import_role:
        name: agent
        tasks_from: inspect

    - name: Queue the hosts
      ansible.builtin.import_role:
        name: agent
        tasks_from: order

- name: Deploy gateways with connection failover
  hosts: >-
    {{ '!all' if agent_group | default('') == '!all'
       else hostvars['localhost'].agent_queue | default([]) + ['&' ~ agent_group | default(facts_group_prefix ~ 'gateways')] }}
  become: true
  gather_facts: false
  vars_files: [../roles/facts/vars/main.yml]
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - gateway

- name: Verify the result
  hosts: "{{ agent_group | default(facts_group_prefix ~ 'gateways') }}"
  become: true
  gather_facts: false
  vars_files: [../roles/facts/vars/main.yml]
  tasks:
    - name: Verify that the gateways get the traffic
      ansible.builtin.include_role:
        name: agent
        tasks_from: traffic
      when: not ansible_check_mode
