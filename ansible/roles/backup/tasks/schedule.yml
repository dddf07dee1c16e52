---
# The drop-in marks a timer that this role enabled. A manually enabled timer and the backups are kept.
- name: Remove the backup schedule
  ansible.builtin.command:
    argv:
      - sh
      - -ec
      - |
        systemctl disable --now rocinante-backup.timer || [ "$(systemctl show -P LoadState rocinante-backup.timer)" = not-found ]
        systemctl reset-failed rocinante-backup.service 2>/dev/null || true
        rm -f "$1.service.d/ansible.conf" "$1.timer.d/ansible.conf"
        rmdir "$1.service.d" "$1.timer.d" 2>/dev/null || true
        systemctl daemon-reload
      - remove
      - "{{ backup_units }}"
    removes: "{{ backup_units }}.timer.d/ansible.conf"
  when: backup_schedule | length == 0

- name: Schedule backups
  ansible.builtin.include_tasks: timer.yml
  when: backup_schedule | length > 0
