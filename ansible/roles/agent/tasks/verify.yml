---
- name: Wait until the agents are connected and ready
  ansible.builtin.command:
    argv: [python3, -I, "-", verify, "{{ [agent_state.time_s, agent_activated.time_s | default(0)] | max }}", "{{ agent_timeout_s }}"]
    stdin: "{{ agent_script }}"
  register: agent_verified
  changed_when: false
  failed_when: false

- name: Act on the result of the check
  ansible.builtin.include_tasks: verified.yml
  when: not ansible_check_mode and (agent_verified.rc | default(1) != 0 or agent_verified.stdout | length > 0 or agent_is_paused or agent_is_evacuated)
