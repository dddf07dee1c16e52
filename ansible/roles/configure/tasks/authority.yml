---
- name: Create the CA
  ansible.builtin.import_tasks: tls_plan.yml
  run_once: true
  vars:
    configure_tls_action: create
