---
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml

- name: Update the agents
  ansible.builtin.import_playbook: update_agents.yml
