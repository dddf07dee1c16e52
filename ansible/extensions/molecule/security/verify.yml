---
- name: Verify the agents
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: List the agents
      ansible.builtin.include_tasks: ../tasks/agents.yml
      vars:
        agents_count: 6
