---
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

- name: Refuse a file that is no backup of this datacenter
  ansible.builtin.fail:
    msg: >-
      {% if backup_header.stderr %}{{ backup_header.stderr }}. Give backup_file the full path of a backup on the control machine
      {%- elif not backup_file_datacenter or not backup_file_bytes %}{{ backup_file }} is not a complete backup of Rocinante. Use another file
      {%- elif backup_file_datacenter != facts_datacenter | string %}{{ backup_file }} is a backup of datacenter {{ backup_file_datacenter }},
      not of {{ rocinante_datacenter }}. Give backup_file a backup of {{ rocinante_datacenter }}
      ({{ facts_cluster }}-{{ rocinante_datacenter }}-*.snap), or correct backup_confirm
      {%- else %}{{ backup_file }} is a backup of cluster {{ backup_file_cluster }}, not of {{ facts_cluster }}. Give backup_file
      a backup of {{ facts_cluster }}. To restore another cluster's data on purpose, add -e backup_from_cluster={{ backup_file_cluster }}
      {%- endif %}
  when: >-
    not backup_file_bytes or backup_file_datacenter != facts_datacenter | string
    or (backup_file_cluster not in [facts_cluster | string, backup_from_cluster] and not backup_salvaging)
