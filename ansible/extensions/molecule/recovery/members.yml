---
- name: Write data for the fourth node to replicate, and make the first node the leader
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Write a key
      ansible.builtin.command:
        argv:
          - sh
          - -exc
          - |
            rocinante kv put before "the fourth"
      changed_when: true

    - name: Transfer leadership to dc1a
      ansible.builtin.command:
        argv: [rocinante, leader, transfer, dc1a]
      register: lab_transfer
      changed_when: true
      failed_when: lab_transfer.rc != 0 and 'lead' not in lab_transfer.stderr

- name: Add a node and remove another
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Verify that site.yml rejects a new host in a running cluster, even with --limit
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_inventories: [four, recovery]
        run_options: [--limit=dc1d]
        run_fails: true
        run_prints: [add_node.yml -e membership_host=dc1d]

    - name: Add the fourth node
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: add_node.yml
        run_inventories: [four, recovery]
        run_vars: {membership_host: dc1d}

    - name: Verify that the host without a node has the current members
      ansible.builtin.command:
        argv:
          - sh
          - -exc
          - |
            test "$(grep -o 'dc1[a-d]' /etc/rocinante/rocinante.yaml | sort | xargs)" = "dc1a dc1b dc1c dc1d"
      changed_when: false
      delegate_to: dc1e

    - name: Remove the first node, which is the leader
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: remove_node.yml
        run_inventories: [four, recovery]
        run_vars: {membership_host: dc1a}
        run_prints: [Transfer leadership to another node]

    - name: Verify that the host without a node has the current members
      ansible.builtin.command:
        argv:
          - sh
          - -exc
          - |
            test "$(grep -o 'dc1[a-d]' /etc/rocinante/rocinante.yaml | sort | xargs)" = "dc1b dc1c dc1d"
      changed_when: false
      delegate_to: dc1e

- name: Verify that the removed node stays stopped
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Verify that its unit is inactive and disabled
      ansible.builtin.command:
        cmd: systemctl show --property=ActiveState,UnitFileState rocinante@dc1a # noqa: command-instead-of-module  (read-only)
      register: members_unit
      changed_when: false
      failed_when: members_unit.stdout_lines | sort != ['ActiveState=inactive', 'UnitFileState=disabled']

- name: Replace a lost host
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  tasks:
    - name: Power off the second host
      ansible.builtin.command:
        argv: ["{{ lab_tool_python }}", -m, tests.e2e.hosts, "off", "{{ lab_name }}", dc1b]
        chdir: "{{ lab_source }}"
      changed_when: true

    - name: Remove the second node
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: remove_node.yml
        run_inventories: [moved, recovery]
        run_vars: {membership_host: dc1b, ansible_timeout: 5}

    - name: Verify that the host without a node has the current members
      ansible.builtin.command:
        argv:
          - sh
          - -exc
          - |
            test "$(grep -o 'dc1[a-d]' /etc/rocinante/rocinante.yaml | sort | xargs)" = "dc1c dc1d"
      changed_when: false
      delegate_to: dc1e

    - name: Add the first host again, which still has its old files and data
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: add_node.yml
        run_inventories: [again, recovery]
        run_vars: {membership_host: dc1a}

    - name: Verify that the host without a node has the current members
      ansible.builtin.command:
        argv:
          - sh
          - -exc
          - |
            test "$(grep -o 'dc1[a-d]' /etc/rocinante/rocinante.yaml | sort | xargs)" = "dc1a dc1c dc1d"
      changed_when: false
      delegate_to: dc1e
