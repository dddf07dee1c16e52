---
- name: Prepare the host for an agent
  ansible.builtin.import_role:
    name: agent

- name: Find the limits file
  ansible.builtin.include_role:
    name: facts
    tasks_from: locate
  vars:
    facts_locate_variable: rocinante_ratelimit_limits
    facts_locate_path: "{{ ratelimit_limits }}"
    facts_locate_directories: ["{{ ansible_parent_role_paths[0] }}/files", "{{ ansible_parent_role_paths[0] }}", "{{ playbook_dir }}/files"]

- name: Validate the limits file in check mode
  ansible.builtin.include_role:
    name: facts
    tasks_from: valid
  vars:
    facts_valid_command: [rocinante, agent, ratelimit, check]
    facts_valid_text: "{{ lookup('ansible.builtin.file', facts_located) }}"
  when: ansible_check_mode

- name: Validate and write the limits file
  ansible.builtin.copy:
    src: "{{ facts_located }}"
    dest: /etc/rocinante/limits.yaml
    backup: true
    owner: root
    group: root
    mode: "0644"
    validate: rocinante agent ratelimit check %s

- name: Find out whether the proxy may still use the agent's port
  ansible.builtin.command:
    argv: [grep, --only-matching, --max-count=1, --perl-regexp, '^\w+=--listen \K127\.0\.0\.1:8081\b', /etc/default/rocinante-ratelimit]
  register: ratelimit_port
  changed_when: false
  failed_when: false
  check_mode: false

- name: Write the agent's options
  ansible.builtin.template:
    src: agent.default.j2
    dest: /etc/default/rocinante-ratelimit
    backup: true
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
