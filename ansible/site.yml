---
# Entry point: ansible-playbook -i inventories/example site.yml
- name: Deploy or update all datacenters
  ansible.builtin.import_playbook: playbooks/site.yml
