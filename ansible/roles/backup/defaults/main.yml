---
backup_directory: "{{ rocinante_backups | default(lookup('ansible.builtin.env', 'PWD') ~ '/backups') }}"
backup_scratch: /var/lib/rocinante
backup_file: ""
backup_confirm: ""
backup_from_cluster: ""
backup_secrets: ""
backup_data: "/var/lib/rocinante/{{ facts_node.name }}"
backup_schedule: "{{ rocinante_backup_schedule | default('daily') or '' }}"
backup_keep: "{{ rocinante_backup_keep | default(7) }}"
backup_max_age: "{{ rocinante_backup_max_age | default('26h') }}"
backup_host_directory: "{{ rocinante_backup_directory | default('/var/backups/rocinante') }}"
