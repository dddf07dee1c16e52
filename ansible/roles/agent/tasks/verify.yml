---
- name: Wait until the agents are connected and ready
  ansible.builtin.command:
    argv: [python3, -I, "-", verify, "{{ agent_state.time_s }}", "{{ agent_timeout_s }}"]
    stdin: "{{ agent_script }}"
  register: agent_verified
  changed_when: false
  failed_when: false

- name: Fail unless the agents work and have the expected version
  ansible.builtin.fail:
    msg: >-
      The agents of {{ inventory_hostname }} failed their check: {{ agent_problem }}. No further agent was restarted. Fix the cause,
      then run this again.
  when: not ansible_check_mode and agent_problem | length > 0
  vars:
    agent_problem: >-
      {{ agent_verified.stderr | default(agent_verified.msg, true) if agent_verified.rc | default(1) != 0 else install_mismatch | default('') }}

- name: Warn about dead backends
  ansible.builtin.debug:
    msg: "WARNING: The agent of {{ inventory_hostname }} works, but not all backends do: {{ agent_verified.stdout_lines | join('; ') }}"
  when: agent_verified.stdout | default('') | length > 0
