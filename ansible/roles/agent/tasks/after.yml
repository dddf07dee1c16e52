---
- name: Run rocinante_agent_after_tasks
  ansible.builtin.include_tasks: >-
    {{ agent_hook_directories | product([agent_after_tasks]) | map('path_join') | select('file') | first | default(agent_after_tasks) }}
  when: agent_after_tasks | length > 0

- name: Mark the host as in service
  ansible.builtin.file:
    path: "{{ agent_directory }}/agents.paused"
    state: absent

- name: Record that the host is in service
  ansible.builtin.set_fact:
    agent_paused: false
