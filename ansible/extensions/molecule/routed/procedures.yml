---
- name: Maintain the hosts while clients are connected
  hosts: localhost
  gather_facts: false
  vars:
    run_playbook: site.yml
    procedures_service:
      routed_more:
        extra: {protocol: tcp, listen: "10.82.0.1:7001", backends: ["10.81.2.11:7000"]}
  tasks:
    - name: Connect clients, of which some keep opening new flows
      ansible.builtin.import_tasks: ../tasks/start_clients.yml
      vars:
        clients_options: [--visiting=2]

    - name: Preview a new service
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_options: [--check, --diff]
        run_vars: "{{ procedures_service }}"
        run_prints: ["+ - ''sessions: write extra''", Run site.yml without --check]

    - name: Add it to one gateway, in a run without the nodes
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: gateways.yml
        run_options: [--limit=dc1c]
        run_vars: "{{ procedures_service }}"
        run_prints: [Update the secrets of each node that lacks them]

    - name: Remove it and its permission
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_vars: {rocinante_agent_allow_outage: true}
        run_prints:
          - "- Update the secrets of each node that lacks them"

    - name: Make a gateway unreachable for SSH
      ansible.builtin.command:
        cmd: ip route add unreachable 10.81.1.13
      changed_when: true

    - name: Verify that a run fails
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_fails: true
        run_prints: ["Failed on dc1c: the host is unreachable"]

    - name: Verify that a run without it succeeds
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_options: ["--limit=!dc1c"]
        run_prints: [This run left out dc1c]

    - name: Make it reachable again
      ansible.builtin.command:
        cmd: ip route delete unreachable 10.81.1.13
      changed_when: true

    - name: Check the clients
      ansible.builtin.import_tasks: ../tasks/stop_clients.yml
