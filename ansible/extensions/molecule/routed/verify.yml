---
- name: Break, reboot and retire gateways while the same clients stay connected
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Delete the filter of a gateway
      ansible.builtin.command:
        cmd: nft delete table inet rocinante_gateway
      become: true
      delegate_to: dc1c
      changed_when: true

    - name: Verify that it now forwards any flow
      ansible.builtin.import_tasks: ../tasks/forwarding.yml
      vars:
        forwarding_is_open: true

    - name: Let nftables.service flush the rules # noqa: command-instead-of-module
      ansible.builtin.shell:
        cmd: for action in start reload stop; do systemctl $action nftables && nft list table inet rocinante_gateway || exit; done
      become: true
      delegate_to: dc1c
      changed_when: true

    - name: Connect the clients
      ansible.builtin.import_tasks: ../tasks/start_clients.yml

    - name: Mistype the router's AS number, which shows only after the change
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: gateways.yml
        run_vars: {routed_as: 65009}
        run_fails: true
        run_prints: [The change of dc1b failed, Bad peer AS, The host has its previous services, dc1b is in service]

    - name: Reboot each gateway
      ansible.builtin.include_tasks: ../tasks/reboot_gateway.yml
      loop: [dc2a, dc1b, dc1c]
      loop_control:
        loop_var: reboot_host

    - name: Verify that a gateway forwards only its services after a boot
      ansible.builtin.import_tasks: ../tasks/forwarding.yml

    - name: Wait for the routes
      ansible.builtin.import_tasks: ../tasks/route.yml
      vars:
        route_hops: [10.81.1.12, 10.81.1.13]

    - name: Verify that the hosts match the inventory
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_changes: false
        run_prints: ["Next: nothing to do"]

    - name: Retire a gateway
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: uninstall.yml
        run_vars: {uninstall_confirm: dc1b}
        run_prints: ["- Report the retirement of the host to the cluster", dc1b carries nothing, dc1b is in service]

    - name: Verify that it attracts no traffic
      ansible.builtin.import_tasks: ../tasks/route.yml
      vars:
        route_hops: [10.81.1.13]

    - name: Verify that it blocks no drain, also in the other datacenter
      rocinante.cluster.backend:
        endpoints: [https://10.81.3.11:7401]
        ca_path: "{{ lab_authority }}"
        token: deploy-0123456789abcdef
        host: 10.81.4.12
        state: draining
        wait: true
        wait_timeout: 60

    - name: Add a node to dc1, and remove its first one
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: "{{ verify_change.0 }}"
        run_inventories: [routed, routed_spare]
        run_vars: {membership_host: "{{ verify_change.1 }}"}
      loop: [[add_node.yml, dc1d], [remove_node.yml, dc1a]]
      loop_control:
        loop_var: verify_change

    - name: Delete the retired hosts from the inventory
      ansible.builtin.copy:
        content: "{{ lookup('ansible.builtin.file', '../inventory/routed.yml') | regex_replace('(?m)^    dc1[ab]:.*$', '') }}"
        dest: "{{ lab_directory }}/remaining.yml"
        mode: "0644"

    - name: Link dc2 with the new node
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_inventories: [routed_spare]
        run_options: ["--inventory={{ lab_directory }}/remaining.yml"]

    - name: Upgrade the package of each gateway with apt
      ansible.builtin.include_tasks: ../tasks/apt_upgrade.yml
      loop: [dc1c, dc2a]
      loop_control:
        loop_var: apt_host

    - name: Restart their agents
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: agents.yml
        run_inventories: [routed_spare]
        run_options: ["--inventory={{ lab_directory }}/remaining.yml"]
        run_prints: ["- Restart or reload the outdated agents", "dc1c carries nothing", "dc1c is in service"]

    - name: Disconnect the last gateway of dc1, so that only BFD notices its loss
      ansible.builtin.command:
        cmd: ip -netns rocl-{{ lab_name }}-router link set p-dc1c down
      changed_when: true

    - name: Verify that the connections move to dc2
      ansible.builtin.import_tasks: ../tasks/route.yml
      vars:
        route_hops: [10.81.3.11]

    - name: Check the clients
      ansible.builtin.import_tasks: ../tasks/stop_clients.yml
