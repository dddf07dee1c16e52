---
# Disabled, so that a reboot does not start it with an earlier configuration.
- name: Stop the node
  ansible.builtin.systemd_service:
    name: "rocinante@{{ facts_node.name }}"
    state: stopped
    enabled: false
  when: not ansible_check_mode

- name: Move the data aside
  ansible.builtin.command:
    argv: "{{ ['python3', '-I', '-', now(utc=true, fmt='%Y%m%dT%H%M%SZ')] + membership_directories }}"
    stdin: "{{ lookup('ansible.builtin.file', role_path ~ '/files/move_aside.py') }}"
  register: membership_moved
  changed_when: membership_moved.stdout | length > 0
  when: membership_known | length == 0
