---
- name: Change the proxies and deploy the application while users are logged in
  hosts: localhost
  gather_facts: false
  vars:
    run_playbook: sticky_sessions.yml
    run_play_vars:
      rocinante_package: "{{ lab_packages }}/rocinante_now.deb"
  tasks:
    - name: Log users in
      ansible.builtin.import_tasks: ../tasks/start_shoppers.yml

    - name: Verify that the upgrade has generated the current files
      ansible.builtin.include_tasks: ../tasks/run_hooked.yml
      vars:
        run_vars: {rocinante_affinity_listen: "127.0.0.1:8082"}
        run_changes: false
        run_hooked: []

    - name: Preview the change of the listener
      ansible.builtin.include_tasks: ../tasks/run_hooked.yml
      vars:
        run_options: [--check, --diff, --limit=dc1a]
        run_prints: ["+ server unix:/run/rocinante-proxy/affinity/http"]
        run_changes: true
        run_hooked: []

    - name: Change the listener
      ansible.builtin.include_tasks: ../tasks/run_hooked.yml
      vars:
        run_omits: [WARNING]
        run_hooked: [dc1a, dc1b]

    - name: Deploy the application
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: ../examples/deploy.yml
        run_vars:
          deploy_endpoints: [http://10.81.1.11:7401]
          deploy_service: shop
          deploy_tasks: "{{ lab_source }}/ansible/extensions/molecule/tasks/restart_shop.yml"
          deploy_deadline_s: 300
        run_prints: [Restart the shop]

    - name: Check the users
      ansible.builtin.import_tasks: ../tasks/stop_shoppers.yml

    - name: Verify that each backend had a WebSocket during its drain
      ansible.builtin.assert:
        that: (shoppers_result.stdout | from_json).drained_websockets == ['10.81.1.11', '10.81.1.12']

- name: Stop a broken change at the first host
  hosts: localhost
  gather_facts: false
  vars:
    run_playbook: sticky_sessions.yml
    run_play_vars:
      rocinante_package: "{{ lab_packages }}/rocinante_now.deb"
  tasks:
    - name: Log users in
      ansible.builtin.import_tasks: ../tasks/start_shoppers.yml

    - name: Give the backends a wrong port
      ansible.builtin.include_tasks: ../tasks/run_hooked.yml
      vars:
        run_vars: {sessions_port: 8001}
        run_fails: true
        run_prints: ["dc1a was not changed: the service shop works now"]
        run_hooked: []

    - name: Change the files with a probe that fails
      ansible.builtin.include_tasks: ../tasks/run_hooked.yml
      vars:
        run_vars: {rocinante_affinity_proxy_options: --no-leases, rocinante_affinity_probe: ["http://shop.example.com:81/"]}
        run_fails: true
        run_prints: ["The change of dc1a failed: a request through nginx", The host has its previous services]
        run_hooked: [dc1a]

    - name: Verify that both hosts match the inventory
      ansible.builtin.include_tasks: ../tasks/run_hooked.yml
      vars:
        run_changes: false
        run_omits: [WARNING]
        run_hooked: []

    - name: Check the users
      ansible.builtin.import_tasks: ../tasks/stop_shoppers.yml
