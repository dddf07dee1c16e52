---
- name: Lose all nodes, and rebuild the cluster
  hosts: localhost
  gather_facts: false
  vars:
    rebuild_backup: {backup_confirm: dc1, backup_file: "{{ lab_directory }}/daily.snap"}
  tasks:
    - name: Identify the agent's process and credentials
      ansible.builtin.shell: &identify
        cmd: echo "$(systemctl show --property=MainPID rocinante-ratelimit)" && cat /etc/rocinante/authority.crt /etc/rocinante/agents.env
      become: true
      delegate_to: dc1d
      register: rebuild_agent
      changed_when: false

    - name: Get a client's token and CA
      ansible.builtin.import_tasks: ../tasks/credentials.yml

    - name: Erase the nodes' hosts
      ansible.builtin.shell: &erase
        cmd: |
          set -e
          systemctl disable --now rocinante@{{ item }} rocinante-backup.timer
          dpkg --purge rocinante
          find /var/lib/rocinante/{{ item }} -mindepth 1 -delete
          rm -rf /etc/rocinante /var/lib/rocinante-backup /var/backups/rocinante /etc/systemd/system/rocinante*
      become: true
      delegate_to: "{{ item }}"
      loop: [dc1a, dc1b, dc1c]
      changed_when: true

    - name: Deploy new nodes without the backup, by mistake
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_options: [--limit=rocinante]

    - name: Verify that the restore refuses to lock the callers out
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: restore.yml
        run_vars: "{{ rebuild_backup }}"
        run_fails: true
        run_prints: [would be locked out]
        run_omits: [Stop all nodes]

    - name: Erase them again
      ansible.builtin.shell: *erase
      become: true
      delegate_to: "{{ item }}"
      loop: [dc1a, dc1b, dc1c]
      changed_when: true

    - name: Deploy the nodes with the backup's secrets, and restore its data
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: "{{ rebuild_run.playbook }}"
        run_options: "{{ rebuild_run.options }}"
        run_vars: "{{ rebuild_backup }}"
        run_omits: [roc_, PRIVATE KEY]
      loop: [{playbook: site.yml, options: [--limit=rocinante]}, {playbook: restore.yml, options: []}]
      loop_control:
        loop_var: rebuild_run

    - name: Verify that the client reads the key with its old token and CA
      ansible.builtin.uri:
        url: https://10.81.1.12:7401/v1/kv/kept
        headers: {Authorization: "Bearer {{ credentials_token }}"}
        ca_path: "{{ lab_authority }}"
        use_proxy: false

    - name: Verify that the agent is unchanged
      ansible.builtin.shell: *identify
      become: true
      delegate_to: dc1d
      register: rebuild_agent_now
      changed_when: false
      failed_when: rebuild_agent_now.stdout != rebuild_agent.stdout

- name: Verify that the agent reaches the cluster
  hosts: rate_limits
  become: true
  gather_facts: false
  tasks:
    - name: Exceed a limit
      ansible.builtin.include_tasks: ../tasks/limit.yml
      vars:
        limit_user: rebuilt

- name: Replace the secret with one playbook
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Rotate the tokens and the CA
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: rotate_secrets.yml

    - name: Verify that no host has the old CA
      ansible.builtin.command:
        argv: [grep, -rlF, "{{ rebuild_agent.stdout_lines[2] }}", /etc/rocinante/]
      become: true
      delegate_to: "{{ item }}"
      loop: [dc1a, dc1b, dc1c, dc1d]
      register: rebuild_search
      changed_when: false
      failed_when: rebuild_search.rc != 1

- name: Verify that the agent still reaches the cluster
  hosts: rate_limits
  become: true
  gather_facts: false
  tasks:
    - name: Exceed a limit
      ansible.builtin.include_tasks: ../tasks/limit.yml
      vars:
        limit_user: rotated
