---
# Reload even if the files are unchanged: an earlier run may have aborted between the write and the reload. A node that
# is down reads them when it starts.
- name: Reload the node if it is running # noqa: command-instead-of-module  (the module would start it)
  ansible.builtin.command:
    argv: [systemctl, try-reload-or-restart, "rocinante@{{ facts_node.name }}"]
  changed_when: configure_written is changed
