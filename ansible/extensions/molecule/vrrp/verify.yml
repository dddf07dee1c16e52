---
- name: Move to unicast and retire the active gateway while clients are connected
  hosts: localhost
  gather_facts: false
  vars:
    run_playbook: gateways.yml
    run_play_vars:
      rocinante_package: "{{ lab_packages }}/rocinante_raised.deb"
      rocinante_tokens: []
      rocinante_gateway_unicast_peers: [10.81.1.12, 10.81.1.13]
  tasks:
    - name: Connect the clients
      ansible.builtin.import_tasks: ../tasks/start_clients.yml

    - name: Make the network drop multicast
      ansible.builtin.command:
        cmd: bridge -netns rocl-{{ lab_name }}-router link set dev p-{{ item }} mcast_flood off
      loop: [dc1b, dc1c]
      changed_when: true

    - name: Verify that a run reports both holders
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_vars: {rocinante_gateway_unicast_peers: []}
        run_fails: true
        run_prints: [dc1b and dc1c each hold 10.81.1.5, rocinante_gateway_unicast_peers]

    - name: Change to unicast
      ansible.builtin.include_tasks: ../tasks/run.yml

    - name: Change the router ID, which splits the working pair until the run has reached both hosts
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_vars: {rocinante_gateway_router_id: 77}

    - name: Change it back
      ansible.builtin.include_tasks: ../tasks/run.yml

    - name: Reboot the standby
      ansible.builtin.include_tasks: ../tasks/reboot_gateway.yml
      vars:
        reboot_host: dc1c

    - name: Delete the active gateway from the inventory
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_inventories: [vrrp]
        run_fails: true
        run_prints: ["are not in the inventory: conntrack on dc1b.", No gateway of the inventory holds 10.81.1.5]

    - name: Retire it
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: uninstall.yml
        run_vars: {uninstall_confirm: dc1b}

    - name: Verify that the hosts match the inventory without it
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_inventories: [vrrp]
        run_prints: ["Next: nothing to do"]

    - name: Check the clients
      ansible.builtin.import_tasks: ../tasks/stop_clients.yml
