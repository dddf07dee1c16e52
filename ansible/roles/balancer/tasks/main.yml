---
- name: Prepare the host for an agent
  ansible.builtin.import_role:
    name: agent

- name: Write the agent's options
  ansible.builtin.template:
    src: agent.default.j2
    dest: /etc/default/rocinante-haproxy
    backup: true
    owner: root
    group: root
    mode: "0644"

- name: Enable and start the agent
  ansible.builtin.import_role:
    name: agent
    tasks_from: start
  vars:
    agent_unit: rocinante-haproxy

- name: Verify the agents
  ansible.builtin.import_role:
    name: agent
    tasks_from: verify
