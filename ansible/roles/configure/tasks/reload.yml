---
# Reload even if the file is unchanged: an earlier run may have aborted between the write and the reload.
- name: Reload the node
  ansible.builtin.systemd_service:
    name: "rocinante@{{ facts_node.name }}"
    state: reloaded
  changed_when: configure_written is changed or configure_access_written is changed
