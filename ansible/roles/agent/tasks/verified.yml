---
- name: Fail unless the agents work and have the expected version
  ansible.builtin.fail:
    msg: >-
      The agents of {{ inventory_hostname }} failed their check: {{ agent_verified.stderr | default(agent_verified.msg, true) }}.
      {{ '' if agent_in_change | default(false) else agent_stopped_advice }}
  when: agent_verified.rc | default(1) != 0

- name: Warn about dead backends
  ansible.builtin.debug:
    msg: "WARNING: The agent of {{ inventory_hostname }} works, but not all backends do: {{ agent_verified.stdout_lines | join('; ') }}"
  when: agent_verified.stdout | length > 0

- name: Return the host to service
  ansible.builtin.include_tasks: after.yml
  when: agent_is_paused and not agent_in_change | default(false)

- name: Return the evacuated host
  ansible.builtin.include_tasks: return.yml
  when: agent_is_evacuated and not agent_in_change | default(false)
