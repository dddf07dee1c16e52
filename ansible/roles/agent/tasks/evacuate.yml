---
# Runs before the agent of a gateway or director restarts, or one of its daemons reloads or stops. return.yml ends this.
# The marker comes first, so that the next run returns the host if this one is interrupted.
- name: Mark the host as evacuated
  ansible.builtin.copy:
    content: "Ansible may have evacuated this host. Its next run returns it.\n"
    dest: "{{ agent_directory }}/agents.evacuated"
    mode: "0644"
  changed_when: false

- name: Record that the host must return
  ansible.builtin.set_fact:
    agent_evacuated: true

- name: Move the traffic to the other hosts
  ansible.builtin.import_tasks: move.yml
  vars:
    agent_move: evacuate
