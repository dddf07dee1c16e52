---
- name: Print the warnings about the balancer
  ansible.builtin.debug:
    msg: "WARNING: {{ inventory_hostname }}: {{ agent_notices | join('; ') }}"
  when: agent_notices | length > 0
