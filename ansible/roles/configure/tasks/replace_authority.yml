---
- name: Promote the next CA to the current CA
  ansible.builtin.include_tasks: tls_plan.yml
  vars:
    configure_tls_action: finish_rotation
  when: not ansible_check_mode
