---
- name: Deploy the backends while clients come and go
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Connect clients that stay for some seconds
      ansible.builtin.import_tasks: ../tasks/start_clients.yml
      vars:
        clients_options: [--staying=0, --visiting=6]

    - name: Run the example playbook
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: ../examples/deploy.yml
        run_vars:
          deploy_hosts: dc1_app
          deploy_endpoints: [https://10.81.1.11:7401]
          deploy_ca_path: "{{ lab_authority }}"
          deploy_token: deploy-0123456789abcdef
          deploy_tasks: "{{ lab_source }}/ansible/extensions/molecule/tasks/restart_echo.yml"
          deploy_deadline_s: 300
        run_prints: [Restart the echo server]
        run_omits: [deadline]

    - name: Check the clients
      ansible.builtin.import_tasks: ../tasks/stop_clients.yml

    - name: Verify that both backends had clients
      ansible.builtin.assert:
        that: (clients_result.stdout | from_json).backends == ['dc1appa', 'dc1appb']
