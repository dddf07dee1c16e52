---
- name: Take the host out of service before a restart
  ansible.builtin.include_tasks: before.yml
  when: agent_has_hooks or agent_forwards

- name: Restart or reload the outdated agents
  ansible.builtin.command:
    argv: [python3, -I, "-", apply]
    stdin: "{{ agent_script }}"
  register: agent_applied
  changed_when: agent_applied.stdout | length > 0
