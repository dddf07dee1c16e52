---
- name: Write the data that must survive
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Write a key
      ansible.builtin.command:
        argv: [rocinante, kv, put, kept, by the one that is left, --cluster, "[fd81:0:0:1::11]:7400"]
      changed_when: true

- name: Destroy a majority of the nodes and their data
  hosts: dc1b:dc1c
  become: true
  gather_facts: false
  tasks:
    - name: Kill the node
      ansible.builtin.command:
        argv: [systemctl, kill, --signal=KILL, "rocinante@{{ inventory_hostname }}"] # noqa: command-instead-of-module  (it has no such state)
      changed_when: true

    - name: Stop and disable the node
      ansible.builtin.systemd_service:
        name: rocinante@{{ inventory_hostname }}
        state: stopped
        enabled: false

    - name: Delete the data
      ansible.builtin.command:
        cmd: find /var/lib/rocinante/{{ inventory_hostname }} -mindepth 1 ! -name lost+found -delete
      changed_when: true

    - name: Make the disk look new
      ansible.builtin.file:
        path: /var/lib/rocinante/{{ inventory_hostname }}
        state: directory
        recurse: true
        owner: root
        group: root

- name: Verify that the surviving node is unavailable
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Verify that a write fails
      ansible.builtin.command:
        argv: [rocinante, kv, put, kept, rejected, --timeout, "5", --cluster, "[fd81:0:0:1::11]:7400"]
      register: lost_majority_write
      changed_when: false
      failed_when: lost_majority_write.rc != 3

- name: Recover from the lost majority
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Verify that the playbook requires backup_confirm
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: lost_majority.yml
        run_fails: true
        run_prints: [backup_confirm=DATACENTER]

    - name: Create a new cluster from the surviving data
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: lost_majority.yml
        run_vars: {backup_confirm: dc1}

    - name: Verify that a second run is rejected while the cluster serves
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: lost_majority.yml
        run_vars: {backup_confirm: dc1}
        run_fails: true
        run_omits: [Stop all nodes]

- name: Verify that the new cluster has the data of the surviving node
  hosts: dc1a:dc1b:dc1c
  become: true
  gather_facts: false
  tasks:
    - name: Verify that every node has the key
      ansible.builtin.command:
        argv:
          - sh
          - -exc
          - |
            test "$(rocinante kv get kept --raw --stale --cluster "[{{ rocinante_address }}]:7400")" = "by the one that is left"
      changed_when: false
      register: lab_attempt
      until: lab_attempt is succeeded
      retries: 30
      delay: 1

    - name: Verify that the cluster has a new lineage
      ansible.builtin.uri:
        url: "https://[{{ rocinante_address }}]:7401/v1/status"
        ca_path: /etc/rocinante/authority.crt
        headers: {Authorization: "Bearer {{ rocinante_tokens[0] }}"}
      register: lab_status
      failed_when: not lab_status.json.lineage.startswith('restored-')

    - name: Verify that writes succeed
      ansible.builtin.command:
        argv:
          - sh
          - -exc
          - |
            rocinante kv put after/{{ inventory_hostname }} 1 --cluster "[{{ rocinante_address }}]:7400"
      changed_when: true

    - name: Verify that backups are scheduled
      ansible.builtin.command:
        argv:
          - sh
          - -exc
          - |
            systemctl is-active rocinante-backup.timer
      changed_when: false

- name: Verify that the rate limit agents reach the cluster
  hosts: rate_limits
  become: true
  gather_facts: false
  tasks:
    - name: Exceed a limit
      ansible.builtin.include_tasks: ../tasks/limit.yml
      vars:
        limit_user: salvaged
