---
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml
  vars:
    facts_agent_roles: [director]
    summary_groups: ["{{ facts_group_prefix }}directors"]
    summary_catch_up: When they are back, run directors.yml.

- name: Find the active directors
  hosts: "{{ agent_group | default(facts_group_prefix ~ 'directors') }}"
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

- name: Deploy IPVS directors with connection failover
  hosts: >-
    {{ '!all' if agent_group | default('') == '!all'
       else hostvars['localhost'].agent_queue | default([]) + ['&' ~ agent_group | default(facts_group_prefix ~ 'directors')] }}
  become: true
  gather_facts: false
  vars_files: [../roles/facts/vars/main.yml]
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - director

- name: Verify the result
  hosts: "{{ agent_group | default(facts_group_prefix ~ 'directors') }}"
  become: true
  gather_facts: false
  vars_files: [../roles/facts/vars/main.yml]
  tasks:
    - name: Verify that the directors get the traffic
      ansible.builtin.include_role:
        name: agent
        tasks_from: traffic
      when: not ansible_check_mode
