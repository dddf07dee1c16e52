---
- name: Make the last node of each datacenter the leader
  ansible.builtin.import_playbook: ../lead_last.yml

- name: Upgrade the larger datacenter under load
  ansible.builtin.import_playbook: ../upgrade/converge.yml
