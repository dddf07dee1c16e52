---
- name: Hold, roll back and finalize an upgrade while users are logged in
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Store a session
      ansible.builtin.uri:
        url: http://127.0.0.1:8082/assign/api
        method: POST
        headers: {X-Affinity-Key: ann}
      register: sessions_assigned
      delegate_to: dc1a

    - name: Log users in
      ansible.builtin.import_tasks: ../tasks/start_shoppers.yml

    - name: Upgrade with a hold
      ansible.builtin.include_tasks: ../tasks/run_hooked.yml
      vars:
        run_playbook: upgrade.yml
        run_vars: {rocinante_package: "{{ lab_packages }}/rocinante_raised.deb"}
        run_prints: [The upgrade of dc1 is held]
        run_omits: [LOG USERS OUT]
        run_hooked: [dc1a, dc1b]

    - name: Verify that the generated files have fingerprints
      ansible.builtin.command:
        cmd: grep --quiet X-Affinity-Config /etc/nginx/conf.d/rocinante.conf
      become: true
      changed_when: false
      delegate_to: "{{ item }}"
      loop: [dc1a, dc1b]

    - name: Roll back
      ansible.builtin.include_tasks: ../tasks/run_hooked.yml
      vars:
        run_playbook: upgrade.yml
        run_hooked: [dc1a, dc1b]

    - name: Upgrade and finalize
      ansible.builtin.include_tasks: ../tasks/run_hooked.yml
      vars:
        run_playbook: upgrade.yml
        run_vars: {rocinante_package: "{{ lab_packages }}/rocinante_now.deb", rocinante_finalize_upgrade: true}
        run_omits: [The upgrade of dc1 is held]
        run_hooked: [dc1a, dc1b]

    - name: Check the users
      ansible.builtin.import_tasks: ../tasks/stop_shoppers.yml

    - name: Verify that the stored session has its backend
      ansible.builtin.uri:
        url: http://127.0.0.1:8082/lookup/api
        headers: {X-Affinity-Key: ann}
      register: sessions_found
      failed_when: sessions_found.x_affinity_backend != sessions_assigned.x_affinity_backend
      delegate_to: dc1b
