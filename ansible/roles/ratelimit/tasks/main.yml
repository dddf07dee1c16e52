---
- name: Prepare the host for an agent
  ansible.builtin.import_role:
    name: agent

- name: Validate the limits file in check mode
  ansible.builtin.include_role:
    name: facts
    tasks_from: valid
  vars:
    facts_valid_command: [rocinante, agent, ratelimit, check]
    facts_valid_text: "{{ lookup('ansible.builtin.file', ratelimit_limits) }}"
  when: ansible_check_mode

- name: Validate and write the limits file
  ansible.builtin.copy:
    src: "{{ ratelimit_limits }}"
    dest: /etc/rocinante/limits.yaml
    owner: root
    group: root
    mode: "0644"
    validate: rocinante agent ratelimit check %s

- name: Write the agent's options
  ansible.builtin.template:
    src: agent.default.j2
    dest: /etc/default/rocinante-ratelimit
    owner: root
    group: root
    mode: "0644"

- name: Enable and start the agent
  ansible.builtin.import_role:
    name: agent
    tasks_from: start
  vars:
    agent_unit: rocinante-ratelimit

- name: Verify the agents
  ansible.builtin.import_role:
    name: agent
    tasks_from: verify
