---
- name: Run the operator's tasks before a restart
  ansible.builtin.include_tasks: before.yml
  when: agent_has_hooks

- name: Restart or reload the outdated agents
  ansible.builtin.command:
    argv: [python3, -I, "-", apply]
    stdin: "{{ agent_script }}"
  register: agent_applied
  changed_when: agent_applied.stdout | length > 0
