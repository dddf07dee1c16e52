---
- name: Hold, roll back and finalize an upgrade while clients are connected
  hosts: localhost
  gather_facts: false
  vars:
    run_playbook: upgrade.yml
    run_play_vars: {rocinante_package: "{{ lab_packages }}/rocinante_raised.deb"}
  tasks:
    - name: Connect clients, of which some keep opening new flows
      ansible.builtin.import_tasks: ../tasks/start_clients.yml
      vars:
        clients_options: [--visiting=2]

    - name: Upgrade with a hold
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_prints: [The upgrade of dc1 is held, and run site.yml]

    - name: Update the generated files, which must also work after a rollback
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: gateways.yml
        run_omits: [WARNING]

    - name: Verify that keepalived has the current scripts
      ansible.builtin.command:
        cmd: grep --quiet can_serve /etc/keepalived/keepalived.conf
      changed_when: false
      delegate_to: "{{ item }}"
      loop: [dc1b, dc1c]

    - name: Verify that the upgraded gateways count packets
      ansible.builtin.command:
        cmd: grep --quiet 1 /proc/sys/net/netfilter/nf_conntrack_acct
      changed_when: false
      delegate_to: "{{ item }}"
      loop: [dc1b, dc1c]

    - name: Roll back
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_vars: {rocinante_package: "{{ lab_packages }}/rocinante_previous.deb"}

    - name: Upgrade and finalize
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_vars: {rocinante_finalize_upgrade: true}

    - name: Verify that the previous release is now rejected before any node stops
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_vars: {rocinante_package: "{{ lab_packages }}/rocinante_previous.deb"}
        run_fails: true
        run_changes: false
        run_prints: [cannot read the data]

    - name: Check the clients
      ansible.builtin.import_tasks: ../tasks/stop_clients.yml
