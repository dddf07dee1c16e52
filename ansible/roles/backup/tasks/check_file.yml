---
- name: Find a backup with a relative path
  ansible.builtin.include_role:
    name: facts
    tasks_from: locate
  vars:
    facts_locate_variable: backup_file
    facts_locate_path: "{{ backup_file }}"
    facts_locate_directories: ["{{ ansible_parent_role_paths[0] }}/files", "{{ ansible_parent_role_paths[0] }}", "{{ playbook_dir }}/files"]
  when: backup_file is not abs

- name: Read the header of the file
  ansible.builtin.command:
    argv: [sh, -c, 'head -c 4096 "$1" | tr -cd "[:print:]"', read, "{{ backup_path }}"]
  environment:
    LC_ALL: C
  register: backup_header
  changed_when: false
  check_mode: false
  delegate_to: localhost
  become: false
  vars:
    ansible_become: false # an inventory's variable would override the keyword

- name: Verify that the file is a backup
  ansible.builtin.fail:
    msg: >-
      {{ backup_header.stderr or backup_file ~ ' is not a complete backup of Rocinante' }}.
      Set backup_file to the path of a backup on the control machine
  when: backup_file_bytes | string | length == 0

- name: Verify that the backup is from this datacenter
  ansible.builtin.fail:
    msg: >-
      {{ backup_file }} is a backup of datacenter {{ backup_file_datacenter }}, not of {{ facts_datacenter }}. Set backup_file to a backup
      of {{ facts_datacenter }} ({{ facts_cluster }}-{{ facts_datacenter }}-*.snap), or correct backup_confirm
  when: backup_file_datacenter | string != facts_datacenter | string

- name: Verify that the backup is from this cluster
  ansible.builtin.fail:
    msg: >-
      {{ backup_file }} is a backup of cluster {{ backup_file_cluster }}, not of {{ facts_cluster }}. Set backup_file to a backup
      of {{ facts_cluster }}. To restore another cluster's data on purpose, add -e backup_from_cluster={{ backup_file_cluster }}
  when: backup_file_cluster | string not in [facts_cluster | string, backup_from_cluster | string] and not backup_salvaging
