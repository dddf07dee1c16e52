---
- name: Make mistakes while clients are connected
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Connect clients, of which some keep opening new flows
      ansible.builtin.import_tasks: ../tasks/start_clients.yml
      vars:
        clients_options: [--visiting=4]

    - name: Mistype the backends' port
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: gateways.yml
        run_vars: {routed_port: 7001}
        run_fails: true
        run_changes: false
        run_prints: [reaches none of its new backends, "7001: connection refused"]

    - name: Check the clients
      ansible.builtin.import_tasks: ../tasks/stop_clients.yml
