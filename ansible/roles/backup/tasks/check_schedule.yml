---
- name: Check the settings of scheduled backups
  when: backup_schedule | length > 0
  block:
    - name: Validate the retention, maximum age and directory
      ansible.builtin.assert:
        that: item.value | string is match(item.pattern ~ '\Z')
        fail_msg: "Nothing was changed. {{ item.name }} is {{ item.value }}; expected {{ item.expected }}"
        quiet: true
      loop:
        - {name: rocinante_backup_schedule, value: "{{ backup_schedule }}", pattern: .+, expected: one line}
        - {name: rocinante_backup_keep, value: "{{ backup_keep }}", pattern: "[1-9][0-9]{0,8}", expected: a positive number}
        - name: rocinante_backup_max_age
          value: "{{ backup_max_age }}"
          pattern: "([1-9][0-9]{0,8}[smhdw]){1,3}"
          expected: a duration such as 90m, 26h or 8d
        - name: rocinante_backup_directory
          value: "{{ backup_host_directory }}"
          pattern: "(?!/(home|root|tmp|var/tmp|run/user|var/lib/rocinante)(/|$))(/[A-Za-z0-9_][A-Za-z0-9._+-]*)+/?"
          expected: >-
            an absolute path of letters, digits and ._+- outside /home, /root, /tmp, /var/tmp, /run/user and /var/lib/rocinante,
            which the service cannot access
      loop_control:
        label: "{{ item.name }}"

    - name: Check the schedule
      ansible.builtin.command:
        argv:
          - sh
          - -c
          - |
            systemd-analyze calendar -- "$1" >/dev/null || { echo 'Correct rocinante_backup_schedule: see systemd.time(7)' >&2; exit 1; }
          - check
          - "{{ backup_schedule }}"
      changed_when: false
      check_mode: false
