---
- name: Prepare the host for an agent
  ansible.builtin.import_role:
    name: agent

- name: Validate the services file in check mode
  ansible.builtin.include_role:
    name: facts
    tasks_from: valid
  vars:
    facts_valid_command: [rocinante, agent, affinity, check]
    facts_valid_text: "{{ lookup('ansible.builtin.file', affinity_services) }}"
  when: ansible_check_mode

- name: Validate and write the services file
  ansible.builtin.copy:
    src: "{{ affinity_services }}"
    dest: /etc/rocinante/services.yaml
    owner: root
    group: root
    mode: "0644"
    validate: rocinante agent affinity check %s

- name: Write the agent's options
  ansible.builtin.template:
    src: agent.default.j2
    dest: /etc/default/rocinante-affinity
    owner: root
    group: root
    mode: "0644"

- name: Enable and start the agent
  ansible.builtin.import_role:
    name: agent
    tasks_from: start
  vars:
    agent_unit: rocinante-affinity

- name: Verify the agents
  ansible.builtin.import_role:
    name: agent
    tasks_from: verify
