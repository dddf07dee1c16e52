---
- name: Get the node's process ID
  ansible.builtin.command:
    cmd: systemctl show --property=MainPID --value rocinante@{{ inventory_hostname }} # noqa: command-instead-of-module  (read-only)
  register: settings_process
  changed_when: false

- name: Verify that the process ID changed only if a restart was expected
  ansible.builtin.assert:
    that:
      - settings_process.stdout != '0'
      - (settings_process.stdout != settings_before) == settings_restarted
  when: settings_before is defined

- name: Record the process ID
  ansible.builtin.set_fact:
    settings_before: "{{ settings_process.stdout }}"
