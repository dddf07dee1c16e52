---
- name: Set the deadline
  ansible.builtin.set_fact:
    # The previous data of a datacenter that lost its majority elects no leader.
    backup_deadline: "{{ now().timestamp() + (0 if backup_salvaging and backup_rollback is defined else gate_patience_s | default(120) | float) }}"

- name: Wait for a leader and for the started nodes
  ansible.builtin.command:
    argv: "{{ backup_status_command }}"
  register: backup_status
  until: >-
    backup_status.unreachable | default(false) or now().timestamp() > backup_deadline | float
    or (backup_status_nodes | selectattr('role', 'equalto', 'leader') | list | length > 0
        and backup_status_nodes | length >= backup_startable | length)
  retries: "{{ gate_patience_s | default(120) | int + 1 }}"
  delay: 2
  changed_when: false
  failed_when: false

- name: Record which nodes respond
  ansible.builtin.set_fact:
    backup_observed: "{{ backup_status_nodes }}"
