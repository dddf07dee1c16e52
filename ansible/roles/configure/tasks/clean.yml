---
- name: Remove the previous and the staged configuration
  ansible.builtin.command:
    argv: "{{ ['rm', '-fv'] + configure_staged_files | product(['.previous', '.next']) | map('join') | list }}"
  register: configure_cleaned
  changed_when: configure_cleaned.stdout | length > 0
