---
- name: Plan the files of the affinity agent and its proxy
  ansible.builtin.command:
    argv: [python3, -I, "-"]
    stdin: "{{ agent_proxy_call }}"
  vars:
    agent_proxy_command: plan
  register: agent_proxy_planned
  changed_when: false
  failed_when: false
  check_mode: false
