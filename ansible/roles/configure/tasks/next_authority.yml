---
- name: Create the next CA, and add it to authority.crt
  ansible.builtin.include_tasks: tls_plan.yml
  vars:
    configure_tls_action: prepare_rotation
  when: not configure_clients_know | bool and not ansible_check_mode
