---
- name: Lose, encrypt and rotate the generated secrets while clients are connected
  hosts: localhost
  gather_facts: false
  vars:
    secrets_vault: "--vault-password-file={{ lab_directory }}/password"
    secrets_copy: "rocinante_tls_directory={{ lab_directory }}/copy"
  tasks:
    - name: Connect the clients
      ansible.builtin.import_tasks: ../tasks/start_clients.yml

    - name: Verify that a run without the secrets stops
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_command: "{{ lab_operator + ['site.yml', '-e', secrets_copy] }}"
        run_fails: true
        run_changes: false
        run_prints: [Copy that directory from the machine that last ran the playbooks]

    - name: Accept plaintext, so that the rotation also has to finish a migration to TLS
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_command: "{{ lab_operator + ['site.yml', '-e', 'rocinante_tls=both'] }}"

    - name: Copy the secrets, and encrypt the originals
      ansible.builtin.shell:
        cmd: |
          set -e
          test ! -e copy
          cp -a {{ lab_secrets }} copy
          echo secret >password
          {{ lab_clone }}/operator ansible-vault encrypt {{ secrets_vault }} {{ lab_secrets }}/*.token {{ lab_secrets }}/*.key
        chdir: "{{ lab_directory }}"
      changed_when: true

    - name: Rotate the tokens
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: rotate_secrets.yml
        run_command: "{{ lab_operator + ['playbooks/rotate_secrets.yml', secrets_vault, '--diff', '-vvv'] }}"

    - name: Read the previous and the new tokens
      ansible.builtin.shell:
        cmd: |
          set -e
          cat {{ lab_directory }}/copy/*.token
          {{ lab_clone }}/operator ansible-vault decrypt {{ secrets_vault }} --output=- {{ lab_secrets }}/gateway.token
          {{ lab_clone }}/operator ansible-vault decrypt {{ secrets_vault }} --output=- {{ lab_secrets }}/node.token
          {{ lab_clone }}/operator ansible-vault decrypt {{ secrets_vault }} --output=- {{ lab_secrets }}/operator.token
      register: secrets_tokens
      changed_when: false
      failed_when: secrets_tokens.stdout_lines | unique | length != 6 or secrets_tokens.stdout_lines | select('in', run_result.stdout) | list | length > 0

    - name: Verify that the nodes accept only the new tokens
      ansible.builtin.uri:
        url: "https://10.81.1.{{ item.0 }}:7401/v1/status"
        headers: {Authorization: "Bearer {{ secrets_tokens.stdout_lines[item.1] }}"}
        ca_path: "{{ lab_secrets }}/authority.crt"
        use_proxy: false
        status_code: "{{ 401 if item.1 < 3 else 200 }}"
      loop: "{{ [11, 13] | product(range(6)) | list }}"

    - name: Verify that a run with the outdated copy stops
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: "{{ secrets_playbook }}"
        run_command: "{{ lab_operator + ['playbooks/' ~ secrets_playbook, '-e', secrets_copy] }}"
        run_fails: true
        run_changes: false
        run_prints: [does not accept the tokens of this machine]
      loop: [site.yml, gateways.yml]
      loop_control:
        loop_var: secrets_playbook

    - name: Verify that the hosts match the inventory, and that no output has a secret
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_command: "{{ lab_operator + ['site.yml', secrets_vault, '--diff', '-vvv'] }}"
        run_changes: false
        run_omits: "{{ secrets_tokens.stdout_lines + [lookup('ansible.builtin.file', lab_directory ~ '/copy/authority.key').splitlines()[1]] }}"

    - name: Lose all secrets
      ansible.builtin.file:
        path: "{{ lab_secrets }}"
        state: absent

    - name: Power off gateway2, the standby
      ansible.builtin.import_tasks: ../tasks/power.yml
      vars:
        power_state: "off"
        power_hosts: [dc1e]

    - name: Replace the tokens without it
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: rotate_secrets.yml
        run_command: "{{ lab_operator + ['playbooks/rotate_secrets.yml', '-e', 'rocinante_secrets_lost=true', '--limit=!gateway2'] }}"
        run_prints: [run both steps of rotate_authority.yml]

    - name: Start it with its revoked token
      ansible.builtin.import_tasks: ../tasks/power.yml
      vars:
        power_state: "on"
        power_hosts: [dc1e]

    - name: Replace the CA, which fails unless that gateway works again
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: rotate_authority.yml
        run_command: "{{ lab_operator + ['playbooks/rotate_authority.yml', '-e', 'configure_clients_know=' ~ secrets_is_second_step] }}"
      loop: [false, true]
      loop_control:
        loop_var: secrets_is_second_step

    - name: Check the clients
      ansible.builtin.import_tasks: ../tasks/stop_clients.yml
