---
- name: Secure the open cluster while clients are connected
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Verify that the node reports that it is open
      ansible.builtin.command:
        cmd: rocinante status --check
      register: secure_status
      changed_when: false
      failed_when: secure_status.rc != 0 or 'Open access' not in secure_status.stdout
      delegate_to: dc1a

    - name: Connect clients, of which some keep opening new flows
      ansible.builtin.import_tasks: ../tasks/start_clients.yml
      vars:
        clients_options: [--visiting=2]

    - name: Unset rocinante_tokens, and run one playbook
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: rotate_secrets.yml
        run_vars: {rocinante_package: "{{ lab_packages }}/rocinante_raised.deb", rocinante_tokens: []}
        run_prints: ["Web UI of dc1: https://10.81.1.11:7401/"]
        run_omits: [is open]

    - name: Get the login token and the CA
      ansible.builtin.import_tasks: ../tasks/credentials.yml

    - name: Verify that the node refuses plaintext and a caller without a token
      ansible.builtin.uri:
        url: "{{ item }}://10.81.1.11:7401/v1/backends"
        ca_path: "{{ lab_authority }}"
        use_proxy: false
        status_code: "{{ 401 if item == 'https' else 400 }}"
      loop: [http, https]

    - name: Check the clients
      ansible.builtin.import_tasks: ../tasks/stop_clients.yml
