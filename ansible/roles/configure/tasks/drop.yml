---
- name: Rotate the access tokens
  ansible.builtin.import_tasks: rotate.yml
  vars:
    configure_step: drop
