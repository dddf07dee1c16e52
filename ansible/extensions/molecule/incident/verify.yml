---
- name: Revoke all secrets during an outage
  hosts: localhost
  gather_facts: false
  vars:
    run_play_vars: {incident_secrets: new}
    incident_limit: ["--limit=!dc1c,!dc1d,!dc2"]
  tasks:
    - name: Get the CA
      ansible.builtin.import_tasks: ../tasks/credentials.yml

    - name: Record the CA
      ansible.builtin.set_fact:
        access_old_authority: "{{ lookup('ansible.builtin.file', lab_authority) }}"

    - name: Start the writers
      ansible.builtin.include_tasks: ../tasks/start_writers.yml
      vars:
        writers_environment:
          ROCINANTE_TOKEN: writer-caller-0123456789abcdef
          ROCINANTE_CACERT: "{{ lab_authority }}"

    - name: Verify that a host that responds cannot be left out
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: rotate_secrets.yml
        run_options: [--limit=!dc1c]
        run_fails: true
        run_changes: false
        run_prints: [dc1c would be disconnected]

    - name: Lose a node, an agent's host and a datacenter
      ansible.builtin.include_tasks: ../tasks/power.yml
      vars:
        power_state: "off"
        power_hosts: [dc1c, dc1d, dc2a]

    - name: Revoke the caller's token
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_options: "{{ incident_limit }}"
        run_fails: true
        run_prints: ["left out dc1c, dc2a, dc1d", "Everything else was applied. To change them, run: ansible-playbook playbooks/rotate_secrets.yml"]

    - name: Revoke the nodes' token
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: rotate_secrets.yml
        run_options: "{{ incident_limit }}"
        run_prints: ["left out dc1c, dc2a, dc1d", "service web: no backend"]

    - name: Replace the CA
      ansible.builtin.include_tasks: ../tasks/rotate_authority.yml
      vars:
        run_options: "{{ incident_limit }}"
        run_prints: ["left out dc1c, dc2a, dc1d"]

    - name: Check the nodes that serve
      ansible.builtin.include_tasks: ../tasks/access.yml
      vars:
        access_hosts: [dc1a, dc1b]

    - name: Run the other playbooks that need only a majority
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_options: "{{ incident_limit }}"
      loop: [backup.yml, sticky_sessions.yml, agents.yml]
      loop_control: {loop_var: run_playbook}

    - name: Verify that no further node is stopped
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: restart.yml
        run_options: "{{ incident_limit }}"
        run_vars: {gate_patience_s: 0}
        run_fails: true
        run_changes: false
        run_prints: [no response from dc1c]

    - name: Bring the node back
      ansible.builtin.include_tasks: ../tasks/power.yml
      vars:
        power_state: "on"
        power_hosts: [dc1c]

    - name: Bring it up to date, and run the playbooks that need all nodes of one datacenter
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_options: ["--limit=!dc1d,!dc2"]
      loop: [site.yml, restart.yml, upgrade.yml]
      loop_control: {loop_var: run_playbook}

    - name: Bring the other hosts back
      ansible.builtin.include_tasks: ../tasks/power.yml
      vars:
        power_state: "on"
        power_hosts: [dc1d, dc2a]

    - name: Bring them up to date, with a new option for the agents
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_vars: {rocinante_affinity_listen: 127.0.0.1:8090}
        run_omits: [This run left out, "Restart the node]"]

    - name: Check all nodes
      ansible.builtin.include_tasks: ../tasks/access.yml
      vars:
        access_hosts: "{{ groups['rocinante'] }}"

    - name: Check the writers
      ansible.builtin.include_tasks: ../tasks/stop_writers.yml
      vars:
        writers_restarts: 4

    - name: Store a session through the agent that has returned
      ansible.builtin.uri:
        url: http://127.0.0.1:8090/assign/web
        method: POST
        headers: {X-Affinity-Key: ann}
      delegate_to: dc1d

    - name: Verify that it reaches the datacenter that has returned
      ansible.builtin.command:
        argv: [rocinante, flow, get, session, web, ann]
      become: true
      delegate_to: dc2a
      register: incident_session
      until: incident_session.rc == 0
      retries: 60
      delay: 1
      changed_when: false

    - name: Verify that another run changes nothing
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_vars: {rocinante_affinity_listen: 127.0.0.1:8090}
        run_changes: false
