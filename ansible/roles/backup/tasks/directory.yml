---
# Other collections use backup_directory too. A fact overrides their inventory variable; the default would not.
- name: Give rocinante_backups precedence
  ansible.builtin.set_fact:
    backup_directory: "{{ rocinante_backups }}"
  when: rocinante_backups is defined
