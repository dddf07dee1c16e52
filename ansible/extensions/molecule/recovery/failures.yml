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

- name: Reboot the leader's host
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Transfer leadership to dc1a
      ansible.builtin.command:
        argv: [rocinante, leader, transfer, dc1a]
      register: lab_transfer
      changed_when: true
      failed_when: lab_transfer.rc != 0 and 'lead' not in lab_transfer.stderr

    - name: Write a key
      ansible.builtin.command:
        argv:
          - sh
          - -exc
          - |
            rocinante kv put before "the reboot"
      changed_when: true

    - name: Reboot the host
      ansible.builtin.reboot:
        reboot_timeout: 180

- name: Verify that the nodes recovered automatically
  hosts: dc1a:dc1b:dc1c
  become: true
  gather_facts: false
  tasks:
    - name: Gather cluster facts
      ansible.builtin.import_role:
        name: facts

    - name: Verify that the cluster is healthy
      ansible.builtin.import_role:
        name: gate
      vars:
        gate_except: [dc1d]

    - name: Verify that the data is on the mounted disk
      ansible.builtin.command:
        argv: [findmnt, --noheadings, --output=TARGET, "--target=/var/lib/rocinante/{{ facts_node.name }}/identity.json"]
      register: reboot_mount
      changed_when: false
      failed_when: reboot_mount.stdout != '/var/lib/rocinante/' ~ facts_node.name

    - name: Verify that every node has the earlier write
      ansible.builtin.command:
        argv:
          - sh
          - -exc
          - |
            test "$(rocinante kv get before --raw --stale --cluster "[{{ rocinante_address }}]:7400")" = "the reboot"
      changed_when: false
      register: lab_attempt
      until: lab_attempt is succeeded
      retries: 30
      delay: 1

- name: Verify that a disconnected agent fails the run
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Give the agents a token that the nodes reject
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: agents.yml
        run_vars: {rocinante_agent_token: strange-0123456789abcdef, rocinante_agent_timeout_s: 3}
        run_fails: true
        run_prints: [The agents of dc1a failed their check]

    - name: Verify that a second run stops at the same host
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: agents.yml
        run_vars: {rocinante_agent_token: strange-0123456789abcdef, rocinante_agent_timeout_s: 3}
        run_fails: true
        run_changes: false
        run_prints: [The agents of dc1a failed their check]

    - name: Restore the token
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: agents.yml
