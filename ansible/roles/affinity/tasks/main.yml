---
- name: Prepare the host for an agent
  ansible.builtin.import_role:
    name: agent
    rolespec_validate: false

- name: Change and verify the agent and its proxy
  ansible.builtin.import_role:
    name: agent
    tasks_from: balancer
  vars:
    agent_request: "{{ affinity_request }}"
