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

- name: Verify that the three remaining nodes form the cluster
  hosts: dc1a:dc1c:dc1d
  become: true
  gather_facts: false
  tasks:
    - name: Gather cluster facts
      ansible.builtin.import_role:
        name: facts

    - name: Verify that the cluster is healthy without the lost node
      ansible.builtin.include_role:
        name: gate
      vars:
        gate_except: [dc1b]

    - name: Verify that exactly these nodes are voters
      ansible.builtin.command:
        argv: [rocinante, members, list, --output, json, --cluster, "{{ facts_node.endpoint }}"]
      register: members_found
      changed_when: false
      failed_when: >-
        (members_found.stdout | from_json).members | map(attribute='name') | sort != ['dc1a', 'dc1c', 'dc1d']
        or (members_found.stdout | from_json).members | selectattr('learner') | list | length > 0

    - name: Verify that every node has the earlier write in its local state
      ansible.builtin.command:
        argv: [rocinante, kv, get, before, --raw, --serializable, --cluster, "{{ facts_node.endpoint }}"]
      register: members_key
      changed_when: false
      failed_when: members_key.stdout != 'the fourth'

    - name: Verify that writes succeed
      ansible.builtin.command:
        argv: [rocinante, kv, put, "after/{{ inventory_hostname }}", "1", --cluster, "{{ facts_node.endpoint }}"]
      changed_when: true

    - name: Verify that plaintext is disabled, including on the added nodes
      ansible.builtin.command:
        argv: [grep, "plain: false", /etc/rocinante/rocinante.yaml]
      changed_when: false

    - name: Verify that the nodes reject an unknown token
      ansible.builtin.command:
        argv: [rocinante, kv, get, before, --cluster, "{{ facts_node.endpoint }}"]
      environment:
        ROCINANTE_TOKEN: strange-0123456789abcdef
      register: members_stranger
      changed_when: false
      failed_when: members_stranger.rc == 0 or 'token' not in members_stranger.stderr

- name: Verify that the rate limit agents reach the cluster
  hosts: rate_limits
  become: true
  gather_facts: false
  tasks:
    - name: Exceed a limit
      ansible.builtin.include_tasks: ../tasks/limit.yml
      vars:
        limit_user: members
