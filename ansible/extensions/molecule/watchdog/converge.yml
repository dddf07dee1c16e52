---
- name: Verify that systemd restarts a hung node
  hosts: dc1b
  become: true
  gather_facts: false
  tasks:
    - name: Get the node's process ID
      ansible.builtin.command:
        cmd: systemctl show --property=MainPID --value rocinante@dc1b # noqa: command-instead-of-module  (read-only)
      register: watchdog_before
      changed_when: false

    - name: Suspend the process to simulate a hung driver
      ansible.builtin.command:
        argv: [kill, -STOP, "{{ watchdog_before.stdout }}"]
      changed_when: true

    - name: Wait until systemd has restarted the node
      ansible.builtin.command:
        cmd: systemctl show --property=MainPID,ActiveState,Result,NRestarts rocinante@dc1b # noqa: command-instead-of-module  (read-only)
      register: watchdog_after
      changed_when: false
      until: >-
        'MainPID=' ~ watchdog_before.stdout not in watchdog_after.stdout_lines
        and 'ActiveState=active' in watchdog_after.stdout_lines and 'NRestarts=0' not in watchdog_after.stdout_lines
      retries: 60
      delay: 2

    - name: Verify that the journal reports a watchdog timeout
      ansible.builtin.command:
        cmd: journalctl --unit=rocinante@dc1b --no-pager --output=cat
      register: watchdog_journal
      changed_when: false
      failed_when: "'Watchdog timeout' not in watchdog_journal.stdout"
