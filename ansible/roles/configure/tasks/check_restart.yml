---
- name: Read the settings of the node if it is running
  ansible.builtin.command:
    argv: [sh, -c, 'systemctl --quiet is-active "rocinante@$1" && cat "/etc/rocinante/$1.settings"', running, "{{ facts_node.name }}"]
  register: configure_current
  changed_when: false
  failed_when: false
  check_mode: false

- name: Verify that the node may be restarted for its new settings
  ansible.builtin.include_role:
    name: roll
    tasks_from: check_size
  when:
    - configure_current.rc == 0
    - lookup('ansible.builtin.template', 'node.settings.j2').splitlines() | last not in configure_current.stdout_lines
