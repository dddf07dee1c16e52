---
- name: Rotate the generated secrets while clients are connected and hosts are down
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Connect the clients
      ansible.builtin.import_tasks: ../tasks/start_clients.yml

    - name: Read the secrets
      ansible.builtin.shell: &read
        cmd: cd /etc/rocinante && cat tokens && grep -o 'roc_[^"]*' ansible.json && sed -n '/BEGIN PRIVATE/{n;p}' secret
      become: true
      delegate_to: dc1a
      register: secrets_old
      changed_when: false

    - name: Power off a node and gateway2, the standby
      ansible.builtin.import_tasks: ../tasks/power.yml
      vars:
        power_state: "off"
        power_hosts: [dc1c, dc1e]

    - name: Replace the tokens and the CA without them
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: "{{ secrets_run.0 }}"
        run_command: >-
          {{ lab_operator + ['playbooks/' ~ secrets_run.0, '-e', 'configure_clients_know=' ~ secrets_run.1, '--limit=!dc1c,!gateway2', '--diff', '-vvv'] }}
        run_omits: "{{ secrets_old.stdout_lines + ['roc_', 'PRIVATE KEY'] }}"
      loop: [[rotate_secrets.yml, false], [rotate_authority.yml, false], [rotate_authority.yml, true]]
      loop_control:
        loop_var: secrets_run

    - name: Start them with their revoked secrets
      ansible.builtin.import_tasks: ../tasks/power.yml
      vars:
        power_state: "on"
        power_hosts: [dc1c, dc1e]

    - name: Make a current node lose its configuration, as in a reinstallation
      ansible.builtin.shell:
        cmd: systemctl disable --now rocinante@dc1b && rm -r /etc/rocinante/* # noqa: command-instead-of-module
      become: true
      delegate_to: dc1b
      changed_when: true

    - name: Deploy only that node
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_command: "{{ lab_operator + ['site.yml', '--limit=dc1b'] }}"

    - name: Read the new secrets
      ansible.builtin.shell: *read
      become: true
      delegate_to: dc1b
      register: secrets_new
      changed_when: false
      failed_when: (secrets_old.stdout_lines + secrets_new.stdout_lines) | unique | length != 6

    - name: Get the login token and the CA
      ansible.builtin.import_tasks: ../tasks/credentials.yml

    - name: Verify that all nodes accept only the new tokens of the nodes and the gateways
      ansible.builtin.uri:
        url: "https://10.81.1.{{ item.0 }}:7401/v1/status"
        headers: {Authorization: "Bearer {{ item.1 }}"}
        ca_path: "{{ lab_authority }}"
        use_proxy: false
        status_code: "{{ 401 if item.1 in secrets_old.stdout_lines else 200 }}"
      loop: "{{ [11, 12, 13] | product(secrets_old.stdout_lines[:2] + secrets_new.stdout_lines[:2]) | list }}"

    - name: Update the gateway, and verify that another run changes nothing, and that no output has a secret
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_command: "{{ lab_operator + ['site.yml', '--diff', '-vvv'] }}"
        run_changes: "{{ secrets_is_first }}"
        run_omits: "{{ secrets_new.stdout_lines }}"
      loop: [true, false]
      loop_control:
        loop_var: secrets_is_first

    - name: Verify that the control machine has stored no secret
      ansible.builtin.command:
        argv: [grep, -rlF, -e, "{{ secrets_new.stdout_lines | join('\n') }}", "{{ lab_clone }}"]
      register: secrets_found
      changed_when: false
      failed_when: secrets_found.rc != 1

    - name: Check the clients
      ansible.builtin.import_tasks: ../tasks/stop_clients.yml
