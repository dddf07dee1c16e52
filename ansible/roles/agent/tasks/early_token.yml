---
- name: Report a token that the nodes do not accept yet
  ansible.builtin.debug:
    msg: "WARNING: The nodes do not accept the new agent token of {{ inventory_hostname }} yet. playbooks/rotate_secrets.yml installs it."
