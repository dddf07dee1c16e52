---
- name: Deploy the datacenter
  ansible.builtin.import_playbook: ../../site.yml

- name: Make the last node the leader
  ansible.builtin.import_playbook: lead_last.yml
