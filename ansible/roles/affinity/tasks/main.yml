---
- name: Prepare the host for an agent
  ansible.builtin.import_role:
    name: agent
    rolespec_validate: false

- name: Find out whether the proxy may still use the agent's port
  ansible.builtin.command:
    argv: [grep, --only-matching, --max-count=1, --perl-regexp, '^\w+=--listen \K127\.0\.0\.1:8082\b', /etc/default/rocinante-affinity]
  register: affinity_port
  changed_when: false
  failed_when: false
  check_mode: false

- name: Change and verify the agent and its proxy
  ansible.builtin.import_role:
    name: agent
    tasks_from: balancer
  vars:
    agent_request: "{{ affinity_request }}"
