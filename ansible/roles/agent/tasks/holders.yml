---
- name: Read the addresses of the host
  ansible.builtin.command:
    argv: [ip, -json, address]
  register: agent_links
  changed_when: false
  when: agent_virtual_addresses | length > 0

- name: Wait until each virtual address has one holder
  ansible.builtin.include_tasks: holders_retry.yml
  when: agent_holder_problems | length > 0
