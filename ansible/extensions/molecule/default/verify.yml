---
- name: Verify what the README promises
  hosts: localhost
  gather_facts: false
  vars:
    verify_nodes: [10.81.1.11, 10.81.1.12, 10.81.1.13]
  tasks:
    - name: Get the login token and the CA
      ansible.builtin.import_tasks: ../tasks/credentials.yml

    - name: Verify that the REST port refuses plaintext and a caller without a token
      ansible.builtin.uri:
        url: "{{ item.1 }}://{{ item.0 }}:7401/v1/backends"
        ca_path: "{{ lab_authority }}"
        use_proxy: false
        status_code: "{{ 401 if item.1 == 'https' else 400 }}"
      loop: "{{ verify_nodes | product(['http', 'https']) | list }}"

    - name: Verify that the gRPC port refuses a caller without a token
      ansible.builtin.command:
        cmd: "{{ lab_source }}/.venv/bin/rocinante kv put a b --cluster {{ item }}:7400 --cacert {{ lab_authority }}"
      environment: {ROCINANTE_ERROR_FORMAT: json, ROCINANTE_TOKEN: ""}
      loop: "{{ verify_nodes }}"
      register: verify_refused
      changed_when: false
      failed_when: verify_refused.rc == 0 or 'UNAUTHENTICATED' not in verify_refused.stderr | upper

    - name: Log in to the web UI
      ansible.builtin.uri:
        url: https://10.81.1.11:7401/v1/login
        method: POST
        body: {token: "{{ credentials_token }}"}
        body_format: json
        ca_path: "{{ lab_authority }}"
        use_proxy: false

    - name: Connect the clients
      ansible.builtin.import_tasks: ../tasks/start_clients.yml

    - name: Reboot gateway1
      ansible.builtin.include_tasks: ../tasks/reboot_gateway.yml
      vars:
        reboot_host: dc1d

    - name: Mistype the port of the service
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: gateways.yml
        run_command: "{{ lab_operator + ['playbooks/gateways.yml', '-e', verify_typo | to_json] }}"
        run_fails: true
        run_changes: false
        run_prints: [this change removes 10.81.1.10:1883/tcp of the service mqtt]
        verify_typo:
          rocinante_gateway_services:
            mqtt: {protocol: tcp, listen: "10.81.1.10:1838", backends: ["10.81.1.21:1883"]}

    - name: Kill the keepalived of gateway1, and wait until systemd has started another
      ansible.builtin.shell:
        cmd: |
          systemctl kill --signal=KILL keepalived
          until [ "$(systemctl show --value --property=NRestarts keepalived)" = 1 ] && systemctl is-active keepalived; do sleep 0.2; done
      timeout: 60
      become: true
      delegate_to: dc1d
      changed_when: true

    - name: Check the clients
      ansible.builtin.import_tasks: ../tasks/stop_clients.yml
