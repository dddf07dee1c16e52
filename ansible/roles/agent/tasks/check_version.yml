---
- name: Verify that the host has the version of the inventory
  ansible.builtin.fail:
    msg: "The agents of {{ inventory_hostname }} were not changed: {{ install_mismatch }}"
  when: not agent_version_matches
