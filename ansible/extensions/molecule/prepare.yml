---
- name: Deploy the datacenter
  ansible.builtin.import_playbook: ../../site.yml
