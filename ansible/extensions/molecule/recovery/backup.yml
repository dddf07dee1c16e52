---
- name: Take a backup, and attempt invalid restores
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Write a key
      ansible.builtin.command:
        argv:
          - sh
          - -exc
          - |
            sudo rocinante kv put kept 1
      changed_when: true
      delegate_to: dc1a

    - name: Take a backup
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: backup.yml

    - name: Verify that only the owner can read the backup
      ansible.builtin.find:
        paths: "{{ lab_directory }}/backups"
        patterns: "*.snap"
      register: backup_found
      failed_when: backup_found.files | map(attribute='mode') | list != ['0600']

    - name: Overwrite the key
      ansible.builtin.command:
        argv:
          - sh
          - -exc
          - |
            sudo rocinante kv put kept 2
      changed_when: true
      delegate_to: dc1a

    - name: Verify that the playbook requires backup_confirm
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: restore.yml
        run_fails: true
        run_prints: [backup_confirm=DATACENTER]

    - name: Verify that the playbook requires backup_file
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: restore.yml
        run_vars: {backup_confirm: dc1}
        run_fails: true
        run_prints: [backup_file=FILE]

    - name: Create a corrupt copy of the backup
      ansible.builtin.shell:
        cmd: >-
          head -c -9 {{ backup_found.files[0].path }} >{{ lab_directory }}/damaged.snap
          && printf 'not what it was' >>{{ lab_directory }}/damaged.snap
      changed_when: true

    - name: Verify that a corrupt backup is rejected before any node stops
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: restore.yml
        run_vars: {backup_confirm: dc1, backup_file: "{{ lab_directory }}/damaged.snap"}
        run_fails: true
        run_omits: [Stop all nodes]

- name: Verify that the rejected restores changed nothing
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Verify that the key still has the new value
      ansible.builtin.command:
        argv:
          - sh
          - -exc
          - |
            test "$(rocinante kv get kept --raw --stale --cluster "[{{ rocinante_address }}]:7400")" = "2"
      changed_when: false
      register: lab_attempt
      until: lab_attempt is succeeded
      retries: 30
      delay: 1

- name: Restore the backup
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Run restore.yml
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: restore.yml
        run_vars: {backup_confirm: dc1, backup_file: "{{ backup_found.files[0].path }}"}
        run_prints: [Wait until the agents are connected]

- name: Verify that every node has the data of the backup
  hosts: dc1a:dc1b:dc1c
  become: true
  gather_facts: false
  tasks:
    - name: Verify that the key has the value from the backup
      ansible.builtin.command:
        argv:
          - sh
          - -exc
          - |
            test "$(rocinante kv get kept --raw --stale --cluster "[{{ rocinante_address }}]:7400")" = "1"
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

    - name: Verify that the old data was kept
      ansible.builtin.find:
        paths: /var/lib/rocinante/{{ inventory_hostname }}
        patterns: before-restored-*
        file_type: directory
      register: backup_before
      failed_when: backup_before.matched != 1

    - name: Verify that writes succeed
      ansible.builtin.command:
        argv:
          - sh
          - -exc
          - |
            rocinante kv put after/{{ inventory_hostname }} 1 --cluster "[{{ rocinante_address }}]:7400"
      changed_when: true

- name: Verify that the rate limit agents reach the cluster
  hosts: rate_limits
  become: true
  gather_facts: false
  tasks:
    - name: Exceed a limit
      ansible.builtin.include_tasks: ../tasks/limit.yml
      vars:
        limit_user: restored
