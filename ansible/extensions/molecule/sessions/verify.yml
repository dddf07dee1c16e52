---
- name: Restart the agent in every way while users are logged in
  hosts: localhost
  gather_facts: false
  vars:
    sessions_services: "{{ lab_source }}/ansible/extensions/molecule/files/applications.yaml"
    run_play_vars:
      rocinante_affinity_services: "{{ sessions_services }}"
      rocinante_affinity_proxy: ""
      rocinante_affinity_listen: 127.0.0.1:8082
      rocinante_package: "{{ lab_packages }}/rocinante_next.deb"
  tasks:
    - name: Deploy the services, and leave the proxy to the operator
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: sticky_sessions.yml
        # The next task starts the new backends of the service blog.
        run_vars: {rocinante_package: "{{ lab_packages }}/rocinante_now.deb", rocinante_agent_allow_outage: true}
        run_options: [--limit=dc1a]
        run_prints: ["config nginx --agent 127.0.0.1:8082 --output /etc/nginx/conf.d/rocinante.conf"]

    - name: Start the applications, proxies and users in the host's network
      ansible.builtin.command:
        argv:
          - nsenter
          - --net=/run/netns/rocl-{{ lab_name }}-dc1a
          - "{{ lab_tool_python }}"
          - -m
          - tests.e2e.hosts.users
          - "{{ sessions_services }}"
          - "{{ lab_directory }}/browsing"
        chdir: "{{ lab_source }}"
      async: "{{ lab_load_s }}"
      poll: 0
      register: sessions_users
      changed_when: true

    - name: Wait until the users are logged in
      ansible.builtin.wait_for:
        path: "{{ lab_directory }}/browsing"
        timeout: 180

    - name: Upgrade the node and the agent
      ansible.builtin.include_tasks: ../tasks/run_hooked.yml
      vars:
        run_playbook: upgrade.yml
        run_hooked: [dc1a]
        run_options: [--limit=dc1a]
        run_prints: [Restart or reload the outdated agents, keeps the files that another version generated]

    - name: Kill the agent # noqa: command-instead-of-module
      ansible.builtin.command:
        cmd: systemctl kill --signal=KILL rocinante-affinity
      become: true
      changed_when: true
      delegate_to: dc1a

    - name: Change the token
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: rotate_secrets.yml
        run_vars: {rocinante_tokens: [first-0123456789abcdef], rocinante_agent_token: first-0123456789abcdef}
        run_prints: [Restart or reload the outdated agents]

    - name: Stop the users
      ansible.builtin.file:
        path: "{{ lab_directory }}/browsing"
        state: absent

    - name: Verify that no request failed and nobody was logged out
      ansible.builtin.async_status:
        jid: "{{ sessions_users.ansible_job_id }}"
      register: sessions_result
      until: sessions_result is finished
      retries: 120
      delay: 1

    - name: Show the result
      ansible.builtin.debug:
        var: sessions_result.stdout
