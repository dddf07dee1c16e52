---
- name: Create the directories of the backup drop-ins
  ansible.builtin.file:
    path: "{{ backup_units }}.{{ item }}.d"
    state: directory
    mode: "0755"
  loop: [timer, service]

- name: Write the backup drop-ins
  ansible.builtin.template:
    src: "{{ item }}.conf.j2"
    dest: "{{ backup_units }}.{{ item }}.d/ansible.conf"
    mode: "0644"
  loop: [timer, service]

- name: Enable the backup timer
  ansible.builtin.systemd_service:
    name: rocinante-backup.timer
    daemon_reload: true
    enabled: true
    state: started
  when: not ansible_check_mode

# Reveals a misconfiguration now rather than at night, and gives the alert a first backup as its baseline.
- name: Take a backup unless one has succeeded with these settings
  ansible.builtin.command:
    argv:
      - sh
      - -c
      - |
        history=/var/lib/rocinante-backup/history.json
        if [ "$history" -nt "$1" ] && grep -q digest "$history" && ! systemctl --quiet is-failed rocinante-backup.service; then exit 0; fi
        echo started
        systemctl start rocinante-backup.service || { journalctl --no-pager -n 8 -o cat -u rocinante-backup.service >&2; exit 1; }
      - first
      - "{{ backup_units }}.service.d/ansible.conf"
    expand_argument_vars: false
  register: backup_first
  changed_when: backup_first.stdout == 'started'
