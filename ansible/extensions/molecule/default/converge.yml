---
- name: Deploy both datacenters
  ansible.builtin.import_playbook: ../../../site.yml
