---
- name: Evacuate gateways while clients are connected
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Connect the clients
      ansible.builtin.import_tasks: ../tasks/start_clients.yml

    - name: Evacuate a gateway as its operator
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: failover.yml
        run_vars: {failover_action: evacuate, failover_place: dc1b, failover_reason: a new disk}
        run_prints: [dc1b carries nothing]

    - name: Evacuate the other one like a run that is then killed
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: failover.yml
        run_vars: {failover_action: evacuate, failover_place: dc1c, failover_owner: ansible}
        run_prints: [moved to dc2a]

    - name: Leave the marker of that run, and make the operator's gateway due for a restart
      ansible.builtin.command:
        cmd: touch {{ item.file }}
      loop:
        - {host: dc1c, file: /etc/rocinante/agents.evacuated}
        - {host: dc1b, file: /etc/rocinante/agents.env}
      become: true
      delegate_to: "{{ item.host }}"
      changed_when: true

    - name: Update the agents
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: agents.yml
        run_prints: [dc1c is in service, "Changed on dc1b: - Restart or reload the outdated agents"]

    - name: Verify that the run has returned only its own gateway
      ansible.builtin.import_tasks: ../tasks/route.yml
      vars:
        route_hops: [10.81.1.13]

    - name: Verify that a drill of an evacuated gateway is refused
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: failover.yml
        run_vars: {failover_action: drill, failover_place: dc1b}
        run_fails: true
        run_prints: [return it before a drill]

    - name: Return the operator's gateway
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: failover.yml
        run_vars: {failover_action: return, failover_place: dc1b}
        run_prints: [dc1b is in service]

    - name: Check the clients
      ansible.builtin.import_tasks: ../tasks/stop_clients.yml
