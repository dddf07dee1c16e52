---
- name: Make the next CA the present one
  ansible.builtin.include_tasks: tls_plan.yml
  vars:
    configure_tls_action: finish_rotation
  when: not ansible_check_mode
