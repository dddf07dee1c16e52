---
- name: Upgrade from the previous release
  hosts: localhost
  gather_facts: false
  vars:
    run_play_vars: {affinity_services: "{{ lab_directory }}/services.yaml"}
  tasks:
    - name: Write services that the previous release can read
      ansible.builtin.copy:
        content: "services: {web: {check: false, backends: ['127.0.0.1:1', '127.0.0.1:2']}}"
        dest: "{{ lab_directory }}/services.yaml"
        mode: "0644"

    - name: Deploy the node and the agent
      ansible.builtin.include_tasks: ../tasks/run.yml
      loop: [site.yml, sticky_sessions.yml]
      loop_control: {loop_var: run_playbook}

    - name: Store a session
      ansible.builtin.uri:
        url: http://127.0.0.1:8082/assign/web
        method: POST
        headers: {X-Affinity-Key: ann}
      register: sessions_assigned
      delegate_to: dc1a

    - name: Upgrade the node and the agent
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: upgrade.yml
        run_vars: {rocinante_package: "{{ lab_packages }}/rocinante_now.deb"}

    - name: Verify that the session has its backend
      ansible.builtin.uri:
        url: http://127.0.0.1:8082/lookup/web
        headers: {X-Affinity-Key: ann}
      register: sessions_found
      failed_when: sessions_found.x_affinity_backend != sessions_assigned.x_affinity_backend
      delegate_to: dc1a
