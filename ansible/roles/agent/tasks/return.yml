---
- name: Move the traffic back
  ansible.builtin.import_tasks: move.yml
  vars:
    agent_move: return

- name: Mark the host as returned
  ansible.builtin.file:
    path: "{{ agent_directory }}/agents.evacuated"
    state: absent
  changed_when: false

- name: Record that the host has returned
  ansible.builtin.set_fact:
    agent_evacuated: false
