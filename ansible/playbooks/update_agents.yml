---
# Brings the deployed agents up to date, and verifies them. This is a part of agents.yml and of the playbooks that change
# nodes, which may narrow its hosts with the pattern agent_scope.
- name: Update the files of the agents
  hosts: &hosts
    - "{{ facts_hosts_pattern }}"
    - "{{ agent_scope | default('&all') }}"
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

    - name: Get the generated tokens
      ansible.builtin.include_role:
        name: agent
        tasks_from: secrets
      when: agent_update_token | bool

    - name: Update the files
      ansible.builtin.include_role:
        name: agent
        tasks_from: refresh
      when: agent_state.units | length > 0

    - name: Queue the hosts with outdated agents
      ansible.builtin.import_role:
        name: agent
        tasks_from: order
      vars:
        agent_order_filter: agent_due

- name: Update the agents, one host at a time
  hosts: "{{ hostvars['localhost'].agent_queue | default(['!all'], true) + [agent_scope | default('&all')] }}"
  become: true
  gather_facts: false
  vars_files: [../roles/facts/vars/main.yml]
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Update and verify the agents
      ansible.builtin.import_role:
        name: agent
        tasks_from: update

- name: Verify the other agents
  hosts: *hosts
  become: true
  gather_facts: false
  vars_files: [../roles/facts/vars/main.yml]
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Verify the agents
      ansible.builtin.include_role:
        name: agent
        tasks_from: verify
      when: agent_state.units | length > 0 and not agent_due
